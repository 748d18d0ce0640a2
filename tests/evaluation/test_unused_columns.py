"""An evaluation's results, cache and report lack the columns that it doesn't use."""

from pathlib import Path
from typing import Any

import pytest

import raylm
from tests.support.markers import MARKER, find_text, read_folder

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("answers", "settings"),
    [
        ({"response": "say"}, {"metrics": "loss"}),
        ({"response": "say"}, {"metrics": "exact_match", "max_tokens": 2}),
        ({"chosen": "good", "rejected": "bad"}, {}),
    ],
)
def test_no_file_has_an_unused_column(
    tiny_model_dir: Path, tmp_path: Path, answers: dict[str, str], settings: dict[str, Any]
) -> None:
    rows = [{"email": MARKER, "prompt": f"question {number}", **answers} for number in range(3)]
    raylm.evaluate(str(tiny_model_dir), data=rows, output=str(tmp_path), backend="transformers", **settings)
    files = read_folder(tmp_path)
    assert find_text("question 1", files)
    assert find_text(MARKER, files) == []
