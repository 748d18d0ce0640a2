"""A whole run takes the steps of a plain PyTorch loop, and calls its callbacks around them."""

from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM

from raylm.errors import LateDataError
from raylm.training.callbacks import Callback, Run, StepResult
from tests.trainer.support import (
    CPU,
    Rows,
    list_saved_steps,
    load_module,
    make_config,
    read_stop_reason,
    run_in_process,
)
from tests.training.plain_loop import SETTINGS, assert_equals_plain_loop


def test_full_fine_tuning_equals_a_plain_loop(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = make_config(tiny_model_dir, tmp_path, *SETTINGS, "training.freeze=[layers.0.self_attn]")
    model = AutoModelForCausalLM.from_pretrained(tiny_model_dir)
    model.model.layers[0].self_attn.requires_grad_(False)
    assert_equals_plain_loop(config, model)


def test_lora_equals_a_plain_loop_over_peft(tiny_model_dir: Path, tmp_path: Path) -> None:
    from peft import LoraConfig, get_peft_model

    lora = "lora={rank: 4, alpha: 6, use_rslora: true, target_modules: [v_proj, up_proj]}"
    config = make_config(tiny_model_dir, tmp_path, *SETTINGS, "training.method=lora", lora)
    adapter = LoraConfig(r=4, lora_alpha=6, use_rslora=True, target_modules=["v_proj", "up_proj"])
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(tiny_model_dir), adapter)
    model.load_state_dict(load_module(config, CPU, "fp32").model.state_dict())  # the same random start
    assert_equals_plain_loop(config, model)


class Draws(Callback):
    def after_step(self, run: Run, result: StepResult) -> None:
        assert run.model.training
        run.log({"my/draw": torch.rand(()).item()})


def test_random_numbers_depend_only_on_the_seed_and_the_step(tiny_model_dir: Path, tmp_path: Path) -> None:
    def draw(name: str, seed: int) -> list[float]:
        config = make_config(tiny_model_dir, tmp_path / name, f"run.seed={seed}", f"callbacks=['{__name__}:Draws']")
        return [line["my/draw"] for line in run_in_process(config, Rows(1)) if "my/draw" in line]

    first = draw("first", 1)
    assert draw("again", 1) == first
    assert len({*first, *draw("other", 2)}) == 4


class SavesThenStops(Callback):
    def start(self, run: Run) -> None:
        self.calls = ["start"]

    def before_step(self, run: Run) -> None:
        self.calls.append(f"before {run.step}")

    def after_step(self, run: Run, result: StepResult) -> None:
        self.calls.append(f"after {result.step}")
        assert "my/first" not in run.metrics, "metrics last for one step"
        if result.step == 1:
            run.log({"my/first": 1})
            run.save()
        if result.step == 3:
            run.stop("seen enough")

    def save(self, run: Run) -> None:
        self.calls.append("save")

    def close(self, run: Run) -> None:
        (run.job.run_dir.path / "calls").write_text(", ".join(self.calls))


@pytest.mark.parametrize(("num_steps", "is_stopped"), [(3, False), (5, True)])
def test_a_callback_saves_once_per_request_and_stops_a_run_with_steps_left(
    num_steps: int, is_stopped: bool, tiny_model_dir: Path, tmp_path: Path
) -> None:
    config = make_config(
        tiny_model_dir, tmp_path, f"num_epochs={num_steps}", f"callbacks=['{__name__}:SavesThenStops']"
    )
    run_in_process(config, Rows(1), ends_attempt=True)
    calls = "start, before 0, after 1, save, before 1, after 2, before 2, after 3, save"
    assert (tmp_path / "calls").read_text() == calls
    assert bool(read_stop_reason(tmp_path)) == is_stopped


class FailsBefore(Callback):
    def before_step(self, run: Run) -> None:
        if run.step == 1:
            raise LateDataError("a.png", "cannot be read.")


class FailsAfter(Callback):
    def after_step(self, run: Run, result: StepResult) -> None:
        raise LateDataError("a.png", "cannot be read.")


@pytest.mark.parametrize("callback", ["FailsBefore", "FailsAfter"])
def test_bad_data_cost_no_finished_step(callback: str, tiny_model_dir: Path, tmp_path: Path) -> None:
    with pytest.raises(LateDataError):
        run_in_process(make_config(tiny_model_dir, tmp_path, f"callbacks=['{__name__}:{callback}']"), Rows(1))
    assert list_saved_steps(tmp_path) == [1]
