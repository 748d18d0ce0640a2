"""A new method takes one class and its entry in METHODS. This one is like BAdam: LISA with blocks in a fixed order."""

import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Literal

import pytest
from transformers import LlamaConfig

from raylm.config.train import TrainConfig
from raylm.config.trainer import METHODS, TrainerConfig
from raylm.errors import ConfigError
from raylm.optim.checks import check_optimizer_use
from raylm.trainer.callbacks.base import Callback, Run, StepResult
from raylm.trainer.methods.base import Method, load_method
from raylm.trainer.methods.lisa import Lisa
from raylm.training.checks.models import check_models
from raylm.training.planning.estimator import MemoryEstimator
from raylm.training.planning.memory import Memory
from tests.data.support import write_rows
from tests.support.in_process import train
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import make_config


class Badam(Lisa):
    def choose_layers(self, num_layers: int, interval: int) -> list[int]:
        num_active = self.config.lisa.num_active_layers
        return sorted((interval * num_active + offset) % num_layers for offset in range(num_active))


@pytest.fixture(scope="module", autouse=True)
def badam() -> Iterator[None]:
    """Acts as if the class were in raylm/trainer/methods/badam.py, and its entry had been in METHODS on import."""
    field = TrainerConfig.model_fields["method"]
    assert field.annotation == Literal[*METHODS]
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "raylm.trainer.methods.badam", SimpleNamespace(Badam=Badam))
        patch.setitem(METHODS, "badam", replace(METHODS["lisa"], class_name="badam:Badam"))
        patch.setattr(field, "annotation", Literal[*METHODS])
        _rebuild_configs()
        yield
    _rebuild_configs()


def _rebuild_configs() -> None:
    TrainerConfig.model_rebuild(force=True)
    TrainConfig.model_rebuild(force=True)


def _configure(model: Path, method: str, *settings: str) -> TrainConfig:
    return make_config(model, Path("unused"), f"training.method={method}", *settings)


def test_every_entry_names_a_method() -> None:
    for name in METHODS:
        method = load_method(_configure(Path("model"), name))
        assert isinstance(method, Method)
        assert method.describe().startswith(name)


def test_it_gets_lisas_memory_plan_and_advice(tmp_path: Path) -> None:
    LlamaConfig(architectures=["LlamaForCausalLM"], dtype="bfloat16").save_pretrained(tmp_path)  # Llama 2 7B

    def plan(method: str) -> Memory:
        config = _configure(tmp_path, method, "gradient_checkpointing=true")
        return MemoryEstimator(config, "bf16").estimate(config, None, tokens=512, accumulated=False, on_gpu=True)

    memory = plan("badam")
    assert memory == plan("lisa")
    assert round(memory.required / 2**30, 1) == 21.2  # full fine-tuning needs 100
    assert {"lisa.num_active_layers": "1"} in load_method(_configure(tmp_path, "badam")).list_leaner_settings()


@pytest.mark.parametrize(
    "settings",
    [("optimizer=schedulefree_adamw", "schedule=constant"), ("optimizer=paged_adamw_8bit",), ("ema_decay=0.99",)],
    ids=["schedule-free", "paged", "EMA"],
)
def test_it_gets_lisas_refusals(settings: tuple[str, ...]) -> None:
    check_optimizer_use(_configure(Path("model"), "full", *settings))
    with pytest.raises(ConfigError, match=r"method=(badam|lisa)"):
        check_optimizer_use(_configure(Path("model"), "badam", *settings))


def test_it_gets_lisas_check_of_the_model(tiny_model_dir: Path) -> None:
    check_models(_configure(tiny_model_dir, "badam", "lisa.num_active_layers=2"))
    with pytest.raises(ConfigError, match=r"^lisa\.num_active_layers"):
        check_models(_configure(tiny_model_dir, "badam", "lisa.num_active_layers=3"))


class _ChangedBlocks(Callback):
    def __init__(self) -> None:
        self.by_step: list[set[int]] = []

    def before_step(self, run: Run) -> None:
        self._before = {name: weight.detach().clone() for name, weight in run.model.named_parameters()}

    def after_step(self, run: Run, result: StepResult) -> None:
        changed = [name for name, weight in run.model.named_parameters() if not weight.equal(self._before[name])]
        self.by_step.append({int(name.split(".")[2]) for name in changed if name.startswith("model.layers.")})
        Path(run.config.run.output).with_name("blocks.txt").write_text(str(self.by_step))


def test_a_run_trains_the_blocks_in_its_order(tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model", num_hidden_layers=3)
    rows = write_rows(tmp_path / "rows.jsonl", [{"input_ids": list(range(start, start + 8))} for start in range(5, 21)])
    settings = [f"data.train={rows}", f"output={tmp_path / 'run'}", "global_batch_size=2", "max_steps=7"]
    settings += ["lisa.num_active_layers=1", "lisa.interval_steps=2", "warmup_steps=0", "check_gradients=true"]
    train(_configure(model, "badam", *settings), callbacks=[_ChangedBlocks()])
    assert (tmp_path / "blocks.txt").read_text() == str([{0}, {0}, {1}, {1}, {2}, {2}, {0}])
