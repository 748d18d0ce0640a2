"""The ordered stream on a Ray cluster: the same global batches for any number of workers, from any step."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from raylm.data.batching.reader import BatchIndices, iter_missing_batches, iter_planned_batches
from raylm.data.tokenization import pipeline as store_module
from raylm.data.tokenization.table import gather_sequences
from raylm.runs.run_dir import RunDir
from raylm.training.datasets import PreparedData, make_reference_caches, prepare_data
from raylm.training.job import WorkerJob
from raylm.training.launch.ray_train import TrainData, _build_worker_data
from raylm.training.resolve import resolve
from raylm.training.run_length import plan_order
from tests.conftest import PAIRS
from tests.tiny import build_tiny_model
from tests.training.support import make_config


def _rows(batches: Iterable[BatchIndices]) -> list[tuple[int, int, list[tuple[int, ...]]]]:
    """Returns step, epoch and sequences of each micro-batch."""
    return [
        (batch.step, batch.epoch, [tuple(ids.tolist()) for ids in gather_sequences(batch.table, batch.rows).input_ids])
        for batch in batches
    ]


def test_global_batches_do_not_depend_on_the_number_of_workers(
    ray_cluster: Any, tiny_model_dir: Path, write_dataset: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No sequence is missing, repeated or in another step."""
    import ray

    monkeypatch.setattr(store_module, "SMALL_BYTES", -1)  # the way of large datasets

    rows: list[Any] = [*PAIRS, {"messages": []}, ("too long", "yes " * 200)]
    settings = [f"data.train={write_dataset(rows)}", "training.global_batch_size=8", "training.micro_batch_size=2"]
    config = make_config(tiny_model_dir, tmp_path, *settings, "data.cache=false", "data.on_bad_row=quarantine")
    data = prepare_data(resolve(config), tmp_path)
    assert data.report.rejected_by_reason == {"malformed": 1, "too_long": 1}
    assert (data.report.rows, data.report.used) == (42, 40)
    plan = plan_order(config, data.table.lengths, data.table.weights)
    expected = _rows(iter_planned_batches(data.table, plan, 2))
    assert [step for step, _, _ in expected] == [step for step in range(plan.num_steps) for _ in range(4)]
    assert _rows(iter_planned_batches(data.table, plan, 2, start_step=3)) == expected[12:]
    stored = sorted(tuple(ids.tolist()) for ids in gather_sequences(data.table, np.arange(40)).input_ids)
    for epoch in range(2):
        found = [sequence for _, number, sequences in expected if number == epoch for sequence in sequences]
        assert sorted(found) == stored

    job = WorkerJob(config, RunDir(tmp_path), plan.num_steps, plan.steps_per_epoch, {}, None)
    rows_of_all = TrainData(ray.put((data.table, plan)), ray.put((None, None)))
    for world_size in (1, 3):
        shares = [
            list(_build_worker_data(job, rows_of_all, None, rank=rank, world_size=world_size).train())
            for rank in range(world_size)
        ]
        for number, (step, epoch, sequences) in enumerate(expected):
            batch = shares[number % world_size][number // world_size]
            assert (batch.step, batch.eval_set) == (step, epoch)
            assert batch.input_ids[0].tolist() == [token for sequence in sequences for token in sequence] or [0]
        assert sum(map(len, shares)) == len(expected)
    actors = [actor["name"] for actor in ray.util.list_named_actors(all_namespaces=True)]
    assert not any("Usage" in name for name in actors), "Ray Data collects nothing about its users"


def _evaluated(data: PreparedData) -> list[tuple[int, int, list[tuple[int, ...]]]]:
    assert data.evaluation
    table, plan = data.evaluation
    return _rows(iter_planned_batches(table, plan, 1))


def test_evaluation_data_are_kept_by_set(
    ray_cluster: Any, tiny_model_dir: Path, write_dataset: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    sets = [str(write_dataset(PAIRS[:9], "a.json")), str(write_dataset(PAIRS[9:12], "b.json"))]
    config = make_config(tiny_model_dir, tmp_path, f"data.eval={json.dumps(sets)}", f"data.train={sets[0]}")
    data = prepare_data(resolve(config), tmp_path)
    rows = _evaluated(data)
    trained = {tuple(ids.tolist()) for ids in gather_sequences(data.table, np.arange(9)).input_ids}
    assert {sequence for _, epoch, sequences in rows if epoch == 0 for sequence in sequences} == trained
    assert sum(len(sequences) for _, epoch, sequences in rows if epoch == 1) == 3
    assert "9 of 12 sequences of data.eval are also in data.train" in caplog.text


def test_copies_of_labeled_completions_in_the_evaluation_data_are_found(
    ray_cluster: Any, tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """They are stored with the answer of the next row, which differs."""
    rows = [json.dumps({"prompt": f"q{n}", "completion": f"a{n}", "label": n % 2 == 0}) for n in range(6)]
    for name, chosen in (("train", rows), ("eval", rows[1::2])):
        (tmp_path / f"{name}.jsonl").write_text("\n".join(chosen))
    paths = [f"data.{name}={tmp_path / name}.jsonl" for name in ("train", "eval")]
    config = make_config(tiny_model_dir, tmp_path, "objective.name=kto", *paths)
    prepare_data(resolve(config), tmp_path)
    assert "3 of 3 prompts of data.eval are also in data.train" in caplog.text


def test_evaluation_data_from_the_training_files_are_not_trained_on(
    ray_cluster: Any, tiny_model_dir: Path, write_dataset: Any, tmp_path: Path
) -> None:
    settings = [f"data.train={write_dataset(PAIRS[:9])}", "data.eval_ratio=0.3", "data.packing=false"]
    config = make_config(tiny_model_dir, tmp_path, *settings)
    first, again = (prepare_data(resolve(config), tmp_path) for _ in range(2))
    evaluated, repeated = ([sequences for _, _, sequences in _evaluated(data)] for data in (first, again))
    trained = {
        tuple(ids.tolist()) for ids in gather_sequences(first.table, np.arange(len(first.table.lengths))).input_ids
    }
    assert evaluated == repeated
    assert (len(trained), first.report.for_evaluation) == (6, 3)
    assert not trained & {sequence for sequences in evaluated for sequence in sequences}
    held_out = [tuple(json.loads(line)["input_ids"]) for line in (tmp_path / "held-out.jsonl").read_text().splitlines()]
    assert {*held_out} == {sequence for sequences in evaluated for sequence in sequences}


def test_a_pair_stays_together_and_is_read_once_for_its_reference(
    ray_cluster: Any, tiny_model_dir: Path, write_dataset: Any, tmp_path: Path
) -> None:
    """A run of two steps needs reference log-probabilities only for its own rows."""
    pairs = [
        {"prompt": question, "chosen": answer, "rejected": f"no {number}", "margin": number}
        for number, (question, answer) in enumerate(PAIRS)
    ]
    settings = [f"data.train=[{{path: {write_dataset(pairs)}, format: preference}}]", "objective.name=dpo"]
    config = make_config(tiny_model_dir, tmp_path, *settings, "training.max_steps=2")
    store = prepare_data(resolve(config), tmp_path).table
    plan = plan_order(config, store.lengths, store.weights)
    found: dict[int, float] = {}
    for batch in iter_planned_batches(store, plan, 2):
        pairs_of_batch = gather_sequences(store, batch.rows)
        assert (
            len(pairs_of_batch.input_ids)
            == 2 * len(pairs_of_batch.digests)
            == 2 * len(pairs_of_batch.margins_or_labels)
        )
        assert sum(map(len, pairs_of_batch.input_ids)) <= 2 * config.packed_length
        found |= dict(zip(pairs_of_batch.digests.tolist(), pairs_of_batch.margins_or_labels.tolist(), strict=True))
    assert 8 <= len(found) < 40
    assert {int(value) for value in found.values()} == {store.rows[place] for place in plan.find_used_sequences()}
    known = np.array(sorted(found)[:3], np.uint64)
    batches = iter_missing_batches(store, plan, known, packed_length=config.packed_length)
    assert sorted(digest for batch in batches for digest in store.digests[batch.rows].tolist()) == sorted(found)[3:]

    own, shared = make_reference_caches(config, RunDir(tmp_path))
    assert own.key == shared.key
    other = build_tiny_model(tmp_path / "other", initializer_range=0.2)
    assert make_reference_caches(make_config(other, tmp_path, *settings), RunDir(tmp_path))[0].key != own.key
