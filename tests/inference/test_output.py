from pathlib import Path
from typing import Any

from raylm.inference.output import read_output_dataset, write_output


def test_the_dataset_of_an_output_has_its_values_unchanged(tmp_path: Path, ray_cluster: Any) -> None:
    rows = [
        {"id": 7, "completion": "42"},
        {"id": "a.jsonl:1", "completion": "007\u2028"},
        {"id": 9, "completion": None, "error": "is too long."},
    ]
    write_output(tmp_path / "out.jsonl.gz", rows)
    dataset = read_output_dataset(str(tmp_path / "out.jsonl.gz"))
    assert dataset.take_all() == [{"error": None} | row for row in rows]
