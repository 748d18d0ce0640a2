"""Searching piece by piece finds the same rows as searching all signatures at once."""

from pathlib import Path

import numpy as np

from raylm.config.data import DataConfig
from raylm.data.duplicates.search import DuplicateSearch, open_texts
from raylm.data.duplicates.texts import ComparedRow, RowText
from tests.data.duplicates.support import Writer
from tests.data.support import chat, open_train, write_rows


def test_pieces_give_the_findings_of_all_rows_at_once(tmp_path: Path) -> None:
    """Each question has three similar training rows in different pieces, and two thirds of all rows are selected."""
    writer = Writer()
    questions = [writer.write(30) for _ in range(40)]
    prompts = [writer.change(question) for _ in range(3) for question in questions]
    file = write_rows(tmp_path / "a.jsonl", [chat(prompt, "yes") for prompt in prompts])
    rows = [ComparedRow(number, "", RowText(text, "yes")) for number, text in enumerate([*questions, *prompts[:3]])]
    tasks = {str(start): rows[start : start + 3] for start in range(0, 40, 3)} | {"none": [], "copies": rows[40:]}
    keys = np.random.default_rng(0).permutation([key for key in range(120) if key % 3 != 1])
    with open_texts(open_train(DataConfig(train=str(file), cache=False, piece_bytes=4096), "none")) as texts:
        assert len(texts.pieces) > 5
        search = DuplicateSearch(texts)
        at_once = search.find(tasks, search.sign().select(keys))
        texts.restrict([keys[:50], keys[:0], keys[40:]])
        assert search.find(tasks) == at_once
    assert (at_once["0"].ids, at_once["0"].exact_ids) == ([0, 1, 2], [])
    assert (at_once["copies"].ids, at_once["copies"].exact_ids) == ([40, 41, 42], [40, 42])
    assert at_once["none"].problem
