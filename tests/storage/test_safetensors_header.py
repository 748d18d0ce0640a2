"""Headers agree with the safetensors library, and all damage raises the same kind of error."""

from io import BytesIO

import numpy as np
import pytest
from safetensors.numpy import load, save

from raylm.storage.safetensors_header import encode_header, parse_header

TENSORS = {"matrix": np.arange(6, dtype=np.float32).reshape(2, 3), "scalar": np.array(7), "empty": np.zeros(0)}
FILE = save(TENSORS, metadata={"format": "pt"})
DAMAGED = {
    "empty": b"",
    "cut-in-header": FILE[:20],
    "cut-in-tensors": FILE[:-1],
    "too-long": FILE + b" ",
    "text": b"<html>Not found</html>",
    "list": (2).to_bytes(8, "little") + b"[]",
    "no-offsets": encode_header({"a": {"dtype": "U8", "shape": [0]}}),
}


def test_entries_locate_the_tensors_that_the_library_wrote() -> None:
    entries = parse_header(BytesIO(FILE), file_bytes=len(FILE))
    found = {name: (entry.shape, FILE[entry.start : entry.end]) for name, entry in entries.items()}
    assert found == {name: (tensor.shape, tensor.tobytes()) for name, tensor in TENSORS.items()}


def test_the_library_reads_an_encoded_header() -> None:
    header = encode_header({"a": {"dtype": "U8", "shape": [2], "data_offsets": [0, 2]}})
    assert len(header) % 8 == 0
    assert load(header + bytes([3, 4]))["a"].tolist() == [3, 4]


@pytest.mark.parametrize("content", DAMAGED.values(), ids=list(DAMAGED))
def test_damage_is_a_value_error(content: bytes) -> None:
    with pytest.raises(ValueError, match=r"header|safetensors|line 1"):
        parse_header(BytesIO(content), file_bytes=len(content))
