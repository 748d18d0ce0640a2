"""Results are reused unless something that affects them has changed. tests/runs/test_fingerprint.py changes files."""

import json
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from PIL import Image
from pydantic import TypeAdapter

import raylm
from raylm.config.evaluation import EvaluateConfig
from raylm.config.inference import InferenceConfig
from raylm.errors import EngineStartError
from raylm.evaluation.measuring import measure
from raylm.evaluation.measuring.cache import CacheEntry, compute_model_key
from raylm.evaluation.measuring.candidates import limit_answers
from raylm.evaluation.measuring.generative import build_requests
from raylm.evaluation.questions.jobs import add_digests, read_dataset_jobs
from raylm.inference import launch
from raylm.inference.backends.sampler import BatchSampler
from raylm.inference.progress import show_rows
from tests.data.support import chat, write_rows
from tests.support.tiny_model import build_tiny_model, build_tokenizer

ROWS = [chat("who?", "me"), chat("why?", "so")]


def test_each_engine_starts_once_and_a_shared_base_is_reused(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    starts = Mock(wraps=launch.open_engine)
    scorers = Mock(wraps=measure.LocalScorer)
    monkeypatch.setattr(launch, "open_engine", starts)
    monkeypatch.setattr(measure, "LocalScorer", scorers)
    first = build_tiny_model(tmp_path / "first/tiny-llama", initializer_range=0.3)
    second = build_tiny_model(tmp_path / "second/tiny-llama", initializer_range=0.2)
    moved = shutil.copytree(first, tmp_path / "moved/tiny-llama")
    settings = {"against": tiny_model_dir, "metrics": ["exact_match", "loss"], "max_tokens": 2, "sample_completions": 0}
    folders = []
    for model, num_loads in ((first, 2), (second, 3), (moved, 3)):
        data = [write_rows(model.with_name(f"{number}.jsonl"), [row]) for number, row in enumerate(ROWS)]
        result = raylm.evaluate(model, data=data, output=tmp_path / "evals", **settings)
        assert (starts.call_count, scorers.call_count) == (num_loads, num_loads)
        assert list(result.folders) == ["old-tiny-llama", "new-tiny-llama"]
        folders.append(result.folders)
    assert folders[0] == folders[2] != folders[1]


@pytest.mark.parametrize(
    ("settings", "changes_scores", "changes_completions"),
    [
        ({"dtype": "bfloat16"}, True, True),
        ({"load_in_4bit": True}, True, True),
        ({"use_gpu": True}, True, True),
        ({"template": "chatml"}, True, True),
        ({"system": "Be brief."}, True, True),
        ({"chat_template_kwargs": {"enable_thinking": False}}, True, True),
        ({"max_model_len": 16}, True, True),
        ({"rope": {"type": "yarn", "factor": 2}}, True, True),
        ({"image_processor": {"max_pixels": 1024}}, True, True),
        ({"backend": "vllm"}, False, True),
        ({"engine": {"kv_cache_dtype": "fp8"}}, False, True),
        ({"num_replicas": 2, "num_cpus": 2}, False, False),
    ],
)
def test_a_models_key_has_the_settings_that_matter(
    tiny_model_dir: Path, settings: dict[str, Any], changes_scores: bool, changes_completions: bool
) -> None:
    configs = [InferenceConfig(model=str(tiny_model_dir), **each) for each in ({}, settings)]
    for generates, changes in ((False, changes_scores), (True, changes_completions)):
        before, after = (compute_model_key(config, generates=generates, is_chat=True) for config in configs)
        assert (before != after) == changes


@pytest.mark.parametrize(
    ("settings", "changes_scores", "changes_requests"),
    [
        ({"max_rows": 1}, True, True),
        ({"max_rows": 2}, False, False),
        ({"loss_on": "all"}, True, False),
        ({"allow_special_tokens": True}, True, False),
        ({"max_tokens": 3}, False, True),
        ({"temperature": 0.5}, False, True),
    ],
)
def test_the_rows_key_has_the_settings_that_matter(
    tmp_path: Path, settings: dict[str, Any], changes_scores: bool, changes_requests: bool
) -> None:
    data = str(write_rows(tmp_path / "rows.jsonl", ROWS))
    keys = []
    for each in ({}, settings):
        config = EvaluateConfig(model="m", data=data, metrics=["chrf", "loss"], **{"max_tokens": 2, **each})
        answered, scored = read_dataset_jobs(config)
        answered = limit_answers(config, answered, [])
        keys.append(
            (add_digests(config, scored, []).compute_scoring_key(config), str(build_requests(config, config, answered)))
        )
    assert [before != after for before, after in zip(*keys, strict=True)] == [changes_scores, changes_requests]


def test_an_image_is_part_of_its_row(tmp_path: Path) -> None:
    config = EvaluateConfig(model="m", data=str(write_rows(tmp_path / "a.jsonl", [ROWS[0] | {"images": ["a.png"]}])))
    digests = []
    for color in ("red", "red", "blue"):
        Image.new("RGB", (4, 4), color).save(tmp_path / "a.png")
        digests.append(add_digests(config, read_dataset_jobs(config)[0], []).digests)
    assert digests[0] == digests[1] != digests[2]


@pytest.mark.parametrize("version", ["RULES_VERSION", "__version__"])
def test_other_code_is_a_miss(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str) -> None:
    CacheEntry(tmp_path, TypeAdapter(str), "key").add({0: "a"})
    monkeypatch.setattr(f"raylm.evaluation.measuring.cache.{version}", "next")
    assert CacheEntry(tmp_path, TypeAdapter(str), "key").rows == {}


def test_concurrent_writers_share_an_entry_and_a_cut_line_is_a_miss(tmp_path: Path) -> None:
    first, second = (CacheEntry(tmp_path, TypeAdapter(str), "key") for _ in range(2))
    first.add({0: "a", 1: "b"})
    (file,) = first.folder.iterdir()
    second.add({2: "c"})
    file.write_bytes(file.read_bytes()[:-3])
    assert CacheEntry(tmp_path, TypeAdapter(str), "key").rows == {0: "a", 2: "c"}


@pytest.mark.usefixtures("ray_cluster")
def test_cached_completions_get_new_rewards(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reward depends on a file, so no fingerprint of its code would show the change."""
    starts = Mock(wraps=launch.open_engine)
    monkeypatch.setattr(launch, "open_engine", starts)
    verdict = tmp_path / "verdict"
    settings = {
        "data": write_rows(tmp_path / "rows.jsonl", ROWS),
        "rewards": lambda completions: [float(verdict.read_text())],
        "max_tokens": 2,
        "sample_completions": 0,
    }
    for reward in (1, 2):
        verdict.write_text(str(reward))
        result = raylm.evaluate(tiny_model_dir, output=tmp_path / "evals", **settings)
        assert [score.value for score in result.results[0].scores.values()] == [reward]
    assert starts.call_count == 1


@pytest.mark.usefixtures("ray_cluster")
@pytest.mark.parametrize(("text", "num_starts"), [("Yes", 1), ("Yes\nQ: and", 2)])
def test_a_reward_reuses_a_completion_that_ended_by_itself(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, num_starts: int
) -> None:
    """Only an answer that's compared with its reference stops at `Q:`."""
    starts = Mock(wraps=launch.open_engine)
    monkeypatch.setattr(launch, "open_engine", starts)
    tokenizer = build_tokenizer()
    script = [*tokenizer.encode(text), tokenizer.eos_token_id]
    steps: list[int] = []

    def follow_script(sampler: BatchSampler, input_ids: torch.Tensor, scores: torch.Tensor) -> torch.Tensor:
        steps.append(starts.call_count)
        return scores.index_fill(1, torch.tensor(script[steps.count(starts.call_count) - 1]), 1e9)

    monkeypatch.setattr(BatchSampler, "__call__", follow_script)
    settings = {"data": write_rows(tmp_path / "rows.jsonl", ROWS[:1]), "output": tmp_path / "evals"}
    raylm.evaluate(tiny_model_dir, metrics="exact_match", **settings)
    result = raylm.evaluate(tiny_model_dir, rewards=lambda completions: [1], **settings)
    assert (list(result.rows_dataframe["text"]), starts.call_count) == ([text], num_starts)


def test_tasks_that_differ_only_in_their_stop_strings_each_get_a_truncated_answer(
    tiny_model_dir: Path, tmp_path: Path
) -> None:
    task = {"data": str(write_rows(tmp_path / "rows.jsonl", [{"q": "who?"}])), "prompt": "{{ q }}", "chat": True}
    file = tmp_path / "tasks.yaml"
    file.write_text(json.dumps({"tasks": {stop: task | {"stop": [stop]} for stop in ("END", "STOP")}}))
    result = raylm.evaluate(tiny_model_dir, tasks=file, max_tokens=2, output=tmp_path / "evals")
    assert [each.rows for each in result.results] == [1, 1]


def test_rows_with_samples_are_timed_separately(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    progress = Mock(wraps=show_rows)
    monkeypatch.setattr("raylm.evaluation.measuring.measure.show_rows", progress)
    data = write_rows(tmp_path / "rows.jsonl", [{"prompt": f"{number}?", "response": "a"} for number in range(5)])
    raylm.evaluate(tiny_model_dir, data=data, metrics="loss", sample_completions=2, output=tmp_path / "evals")
    assert [call.args for call in progress.call_args_list] == [("scoring", 3), ("scoring and sampling", 2)]


@pytest.mark.needs_vllm
def test_both_models_move_to_transformers_if_vllm_fails_on_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = (build_tiny_model(tmp_path / str(size), hidden_size=size) for size in (128, 256))

    def start_vllm(config: InferenceConfig, environment: object) -> object:
        if config.model == str(old):
            raise EngineStartError(config.model, "vLLM cannot load it.")
        return launch.load_backend(config.replace({"backend": "transformers"}))

    starts = Mock(wraps=launch.open_engine)
    monkeypatch.setattr(launch, "open_engine", starts)
    monkeypatch.setattr(launch, "VllmProcess", type("StandIn", (), {"__new__": lambda _, *args: start_vllm(*args)}))
    data = write_rows(tmp_path / "rows.jsonl", [chat(f"{number}?", "so") for number in range(65)])
    settings = {"data": data, "metrics": "exact_match", "max_tokens": 1, "output": tmp_path / "evals"}
    raylm.evaluate(new, against=old, **settings)
    raylm.evaluate(new, against=old, backend="transformers", **settings)  # it's all cached under that backend
    started = [(call.args[0].config.model, call.args[0].config.backend) for call in starts.call_args_list]
    assert started == [(str(model), backend) for backend in ("vllm", "transformers") for model in (new, old)]
