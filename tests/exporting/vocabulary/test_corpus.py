import json
from pathlib import Path

import pytest

from raylm.config.data import SourceConfig
from raylm.errors import DataError
from raylm.exporting.vocabulary.corpus import iterate_texts

ROWS = [
    ({"text": "plain"}, ["plain"]),
    ({"messages": [{"role": "user", "content": "q"}, {"role": "assistant", "content": "a"}]}, ["q", "a"]),
    ({"instruction": "i", "input": "n", "output": "o", "system": "s"}, ["s", "i\nn", "o"]),
    ({"input": "n", "output": "o"}, ["n", "o"]),
    ({"prompt": "p", "chosen": "c", "rejected": "r"}, ["p", "c", "r"]),
    ({"prompt": "p", "completion": "c", "label": True}, ["p", "c"]),
    ({"images": ["a.png"], "text": "t"}, ["t"]),
]


@pytest.mark.parametrize(("row", "texts"), ROWS, ids=lambda value: "-".join(value))
def test_every_text_of_a_row_is_found(row: dict[str, object], texts: list[str], tmp_path: Path) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_text(json.dumps(row) + "\n")
    assert list(iterate_texts([SourceConfig(path=str(path))])) == texts


@pytest.mark.parametrize(
    ("kind", "outputs"), [("text_to_textlist", ["a", "b"]), ("text_to_scored_textlist", [{"score": 1, "text": "a"}])]
)
def test_texts_of_ranked_rows(kind: str, outputs: list[object], tmp_path: Path) -> None:
    path = tmp_path / "rows.json"
    path.write_text(json.dumps({"type": kind, "instances": [{"input": "n", "output": outputs}]}))
    texts = [output["text"] if isinstance(output, dict) else output for output in outputs]
    assert list(iterate_texts([SourceConfig(path=str(path))])) == ["n", *texts]


def test_a_faulty_row_is_named(tmp_path: Path) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_text('{"text": "fine"}\n{"text": 3}\n')
    with pytest.raises(DataError, match=r"rows\.jsonl.*line 2"):
        list(iterate_texts([SourceConfig(path=str(path))]))
