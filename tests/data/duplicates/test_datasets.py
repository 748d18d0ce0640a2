"""The signatures of datasets, with and without Ray Data."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from raylm.config.data import DataConfig
from raylm.data.duplicates.search import DuplicateSearch, open_texts
from raylm.data.duplicates.words import find_shared_text
from tests.data.duplicates.support import Writer
from tests.data.support import chat, open_train, write_rows


@pytest.mark.slow
def test_ray_data_gives_the_signatures_of_this_process(ray_cluster: Any, tmp_path: Path) -> None:
    writer = Writer()
    instruction = writer.write(10)
    rows = [chat(f"{instruction} {writer.write(8)}", "yes") for _ in range(40)]
    file = write_rows(tmp_path / "a.jsonl", [*rows[:5], {"messages": 3}, *rows[5:]])
    results = []
    searches = []
    for options, num_pieces in (({}, range(1, 2)), ({"piece_bytes": 256, "window_bytes": 256}, range(17, 33))):
        config = DataConfig.model_validate({"train": str(file), "cache": False, **options})
        with open_texts(open_train(config, "none")) as texts:
            assert len(texts.pieces) in num_pieces
            results.append(texts.sign(find_shared_text(texts.read_samples())))
            assert [row.text.prompt for row in texts.read_rows(np.array([30]))] == [rows[29]["messages"][0]["content"]]
            wanted = texts.read_rows(np.array([3, 30]))
            texts.restrict([np.arange(10, 41)])
            searches.append(DuplicateSearch(texts).find({"a": wanted})["a"])
    here, in_tasks = results
    assert here.keys.tolist() == in_tasks.keys.tolist() == [*range(5), *range(6, 41)]
    assert np.array_equal(here.signatures, in_tasks.signatures)
    assert searches[0] == searches[1]
    assert searches[0].exact_ids == [30]
