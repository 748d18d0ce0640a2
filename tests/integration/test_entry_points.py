"""Sends each kind of run through the entry points. A new feature adds a row to CONFIGURATIONS and to SLOW.

Single-worker runs train in this process, like the command line, so an offline row takes only seconds. Two-worker runs
use the Python API. They start processes, as online runs do, so only one of each is listed. This file has its own
cluster and can run in parallel with the files that share one.
"""

import json
import math
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
import torch

import raylm
from examples.vision.tiny import write_data
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.models.files.folder import list_model_files
from raylm.runs.attempts import read_attempts
from raylm.runs.metrics import read_metrics
from raylm.runs.run_dir import RunDir
from raylm.storage.urls import hide_folders
from raylm.training.result import TrainResult
from tests.support import in_process
from tests.support.notebook import run_cells
from tests.support.published_models import build_published
from tests.support.settings import PLAIN_FULL
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import read_checkpoint

pytestmark = pytest.mark.integration

NUM_STEPS = 4
USER_CODE = """
def vowels(completions):
    return [sum(map(text.count, "aeiou")) / (1 + len(text)) + len(text) / 100 for text in completions]

def focal(log_probs):
    return -(1 - log_probs.exp()) * log_probs

import torch

class Momentum(torch.optim.SGD):
    def __init__(self, params, lr):
        super().__init__(params, lr, momentum=0.9)
"""
ROWS = {
    "answers": [{"prompt": f"question {n}", "completion": f"answer {n}"} for n in range(12)],
    "pairs": [{"prompt": f"question {n}", "chosen": f"answer {n}", "rejected": "no"} for n in range(12)],
    "labeled": [{"prompt": f"question {n}", "completion": f"answer {n}", "label": n % 2 == 0} for n in range(12)],
    "prompts": [{"prompt": f"question {n}"} for n in range(12)],
}
ONLINE = {"objective.name": "grpo", "rollout.num_generations": 4, "rollout.max_tokens": 6}


@dataclass(frozen=True)
class Configuration:
    """A kind of run.

    Attributes:
        rows: A key of ROWS, or `images`.
        settings: For all entry points; FOLDER stands for the files' folder.
        objects: Setting -> the function in USER_CODE that it gets as an object, from a new notebook each time.
    """

    rows: str
    settings: dict[str, Any] = field(default_factory=dict)
    objects: dict[str, str] = field(default_factory=dict)


EVALUATES = {"data.eval": "FOLDER/answers.jsonl", "training.eval_interval_steps": 1, "training.eval_on_start": True}
EXPERTS = {"model.path": "FOLDER/experts", "training.method": "lora", "lora.expert_rank": "auto"}
WINDOWS = {"data.window_bytes": 256, "data.piece_bytes": 256}
"""Divides each file of 12 rows into at least two windows."""
CONFIGURATIONS = {
    "sft": Configuration("answers", {**EVALUATES, "training.early_stopping_patience": 9}),
    "lisa": Configuration(
        "answers", {"training.method": "lisa", "lisa": {"num_active_layers": 1, "interval_steps": 3}}
    ),
    "dpo": Configuration(
        "pairs",
        {"objective.name": "dpo", "training.method": "lora", "data.eval_ratio": 0.2, "training.evals_per_epoch": 1},
    ),
    "embeddings_dpo": Configuration(
        "pairs", {"objective.name": "dpo", "training.method": "lora", "lora.modules_to_save": ["embed_tokens"]}
    ),
    "kto": Configuration("labeled", {"objective.name": "kto"}),
    "grpo": Configuration(
        "prompts",
        {
            **ONLINE,
            "rollout.rewards": "FOLDER/user.py:vowels",
            "data.eval": "FOLDER/prompts.jsonl",
            "training.eval_interval_steps": NUM_STEPS,
        },
    ),
    "loss_object": Configuration("answers", objects={"objective.function": "focal"}),
    "optimizer_object": Configuration("answers", {"training.method": "lora"}, objects={"optimizer.name": "Momentum"}),
    "distill": Configuration(
        "answers",
        {"objective.name": "distill", "objective.teacher": "FOLDER/teacher"},
    ),
    "images": Configuration("images", {"model.path": "FOLDER/vision"}),
    "experts_dpo": Configuration("pairs", {**EXPERTS, "objective.name": "dpo"}),
    "experts_qlora": Configuration("answers", {**EXPERTS, "training.method": "qlora"}),
}
for name in ("sft", "dpo", "kto", "images"):
    CONFIGURATIONS[f"{name}_windows"] = replace(
        CONFIGURATIONS[name], settings={**CONFIGURATIONS[name].settings, **WINDOWS}
    )
CONFIGURATIONS["part_windows"] = Configuration("answers", {**WINDOWS, "data.train_ratio": 0.75, "data.split_seed": 5})
ENTRY_POINTS = ("train", "resume", "explain", "evaluate")
EVERY_COMMIT = {
    ("sft", 1): ("train", "resume", "explain"),
    ("lisa", 1): ("train", "resume", "explain"),
    ("dpo", 1): ("train", "resume", "explain"),
    ("kto", 1): ENTRY_POINTS,
    ("distill", 1): ENTRY_POINTS,
    ("images", 1): ("train", "resume", "explain"),
}
"""(configuration, workers) -> the entry points in `make test-integration`."""
SLOW = {
    ("sft", 2): ("train", "explain", "evaluate"),
    ("grpo", 1): ENTRY_POINTS,
    ("sft_windows", 1): ("train", "resume", "explain"),
    ("dpo_windows", 1): ("train", "resume", "explain", "evaluate"),
    ("kto_windows", 1): ("train", "resume", "explain"),
    ("images_windows", 1): ENTRY_POINTS,
    ("part_windows", 1): ENTRY_POINTS,
    ("loss_object", 1): ("train", "resume", "explain"),
    ("optimizer_object", 1): ("train", "resume", "explain"),
    ("optimizer_object", 2): ("train", "resume"),
    ("experts_dpo", 1): ("train", "resume", "explain"),
    ("experts_qlora", 1): ENTRY_POINTS,
    ("embeddings_dpo", 1): ("train", "resume", "explain"),
}
"""The same for `make test-slow`."""


class Case:
    """A configuration with a number of workers, and its uninterrupted run, which has checkpoints after 2 and 4
    steps."""

    def __init__(self, name: str, num_workers: int, folder: Path) -> None:
        self.configuration = CONFIGURATIONS[name]
        self.folder = folder
        self.run = folder / f"{name}-{num_workers}"
        self.data = folder / f"{self.configuration.rows}.jsonl"
        self.uses_api = num_workers > 1
        common = {
            **PLAIN_FULL,
            "model.path": "FOLDER/model",
            "data.max_seq_len": 128,
            "training.precision": "fp32",
            "metrics.report_to": [],
        }
        common |= {"optimizer.learning_rate": 1e-2, "cluster.num_workers": num_workers, "cluster.cpus_per_worker": 1}
        self.settings = self._locate(common | self.configuration.settings)
        self._result: TrainResult | None = None

    def train(self, run_dir: Path, **training: Any) -> TrainResult:
        settings = {**self.settings, "run.output": str(run_dir)}
        settings |= self.define_objects()
        settings |= {
            "data.train": str(self.data),
            "checkpoint": {"interval_steps": 2, "keep_last": 9},
        }
        settings["training"] = {"max_steps": NUM_STEPS, "global_batch_size": 2, **training}
        return (raylm.train if self.uses_api else in_process.train)(settings)

    def define_objects(self) -> dict[str, Any]:
        names = self.configuration.objects
        return {setting: run_cells(USER_CODE)[name] for setting, name in names.items()}

    def finished(self) -> TrainResult:
        self._result = self._result or self.train(self.run)
        return self._result

    def interrupted(self, folder: Path) -> Path:
        """Returns a copy of the run as a kill before its last checkpoint would have left it."""
        self.finished()
        run = Path(shutil.copytree(self.run, folder / "run", ignore=shutil.ignore_patterns("export", "adapter")))
        for step in range(3, NUM_STEPS + 1):
            shutil.rmtree(run / f"checkpoints/step-{step:08d}", ignore_errors=True)
        return run

    def _locate(self, settings: dict[str, Any]) -> dict[str, Any]:
        return json.loads(json.dumps(settings).replace("FOLDER", str(self.folder)))


@pytest.fixture(scope="module")
def find_case(tmp_path_factory: pytest.TempPathFactory, vision_model_dir: Path) -> Iterator[Callable[[str, int], Case]]:
    folder = tmp_path_factory.mktemp("entry-points")
    build_tiny_model(folder / "model", hidden_size=128)  # vLLM supports no smaller heads on CPUs
    build_tiny_model(folder / "teacher")
    build_published("glm4_moe", folder / "experts", n_routed_experts=8, num_experts_per_tok=2)
    (folder / "vision").symlink_to(vision_model_dir)
    (folder / "user.py").write_text(USER_CODE)
    write_data(folder, 12).rename(folder / "images.jsonl")
    for name, rows in ROWS.items():
        (folder / f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    cases = {(name, count): Case(name, count, folder) for name in CONFIGURATIONS for count in (1, 2)}
    with raylm.connect(num_cpus=4):
        yield lambda name, num_workers: cases[name, num_workers]


def read_steps(run_dir: Path, metric: str) -> dict[int, float]:
    return {line["step"]: line[metric] for line in read_metrics(run_dir) if metric in line}


def check_train(case: Case, folder: Path) -> None:
    result = case.finished()
    assert (result.steps, result.stopped) == (NUM_STEPS, None)
    norms = read_steps(case.run, "train/grad_norm")
    assert list(norms) == [1, 2, 3, 4]
    assert all(0 < norm < math.inf for norm in norms.values())
    card = (case.run / "export/README.md").read_text()
    has_windows = WINDOWS.items() <= case.configuration.settings.items()
    assert (result.data["num_windows"] > 1) == has_windows
    assert f"{Path(case.data).name}: {'streamed in windows' if has_windows else '12 rows'}, digest" in card
    for path in list_model_files(case.run / "export"):  # which --push uploads
        assert str(Path(case.data).parent).encode() not in path.read_bytes(), path
    (folder / "run.yaml").write_text(card.partition("```yaml\n")[2].partition("```")[0])
    settings = hide_folders(read_attempts(case.run)[-1].load_config().model_dump(mode="json"))
    used = load_config(TrainConfig, settings)
    planned = ("strategy", "micro_batch_tokens", "gradient_checkpointing", "compile")  # left to the reader's machines
    choices = {name: getattr(used.training, name) for name in planned} | {"num_workers": used.cluster.num_workers}
    assert load_config(TrainConfig, folder / "run.yaml", choices) == used


def check_resume(case: Case, folder: Path) -> None:
    run = case.interrupted(folder)
    case.train(run, resume="auto")
    assert [attempt.first_step for attempt in read_attempts(run)] == [0, 2]
    if read_attempts(run)[-1].is_online:
        rollouts = RunDir(run).rollouts
        assert sorted(path.stem for path in rollouts.glob("stale-1/*")) == ["batch-000002", "batch-000003"]
        assert len(list(rollouts.glob("batch-*"))) == NUM_STEPS
        assert max(read_steps(run, "train/sampling_logp_difference").values()) < 1e-3
        return
    expected, resumed = (read_checkpoint(path / "checkpoints/step-00000004") for path in (case.run, run))
    assert all(torch.equal(resumed[name], tensor) for name, tensor in expected.items())


def check_explain(case: Case, folder: Path) -> None:
    case.finished()
    lines = case.data.read_text().splitlines()
    explained = raylm.explain(case.run, step=3, count=99)
    assert len({row.row for row in explained}) == 2
    for row in explained:
        content = json.loads(lines[int(row.row.removeprefix(f"{case.data.name}:")) - 1])
        assert (content.get("prompt") or content["messages"][-1]["content"]) in row.text
        assert 3 in [other.step for other in raylm.explain(case.run, row=f"{case.folder}/{row.row}")]
    assert raylm.explain(case.run)


def check_evaluate(case: Case, folder: Path) -> None:
    """The near duplicates are the rows of the run's steps, and in online training all prompts."""
    case.finished()
    data = case.data if case.configuration.rows == "images" else case.folder / "answers.jsonl"
    result = raylm.evaluate(case.run, data=data, metrics="loss", output=folder, sample_completions=0)
    duplicates = result.near_duplicates.rows[data.stem][case.run.name]
    trained = list(range(12))
    if case.configuration.rows != "prompts":
        explained = [row for step in range(1, NUM_STEPS + 1) for row in raylm.explain(case.run, step=step, count=99)]
        trained = sorted({int(row.row.rpartition(":")[2]) - 1 for row in explained})
    assert (duplicates.problem, duplicates.num_rows, duplicates.ids) == ("", 12, trained)


CELLS = [
    pytest.param(name, count, entry, marks=marks)
    for table, marks in ((EVERY_COMMIT, ()), (SLOW, pytest.mark.slow))
    for (name, count), entries in table.items()
    for entry in entries
]
CHECKS = (check_train, check_resume, check_explain, check_evaluate)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("name", "num_workers", "entry_point"), CELLS)
def test_cell(find_case: Any, name: str, num_workers: int, entry_point: str, tmp_path: Path) -> None:
    CHECKS[ENTRY_POINTS.index(entry_point)](find_case(name, num_workers), tmp_path)


def test_every_configuration_has_a_cell() -> None:
    assert {name for name, _ in EVERY_COMMIT | SLOW} == set(CONFIGURATIONS)
