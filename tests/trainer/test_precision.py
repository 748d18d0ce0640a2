"""`precision=auto` on a model that bf16 spoils, from training to inference."""

import logging
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from transformers import AutoModelForCausalLM

import raylm
from raylm.config.inference import InferenceConfig
from raylm.config.serving import ServeArgs
from raylm.engines.precision import choose_inference_precision
from raylm.errors import DoesNotFitError, UnfitPrecisionError
from raylm.models.files.export_record import ExportRecord, find_record
from raylm.models.rounding import MAX_GAP
from raylm.objectives.load import choose_training_precision
from raylm.runs.checkpoints.layout import find_newest_checkpoint, read_meta
from raylm.runs.events import read_events
from raylm.runs.metrics import read_metrics
from raylm.runs.run_dir import RunDir
from raylm.serving.engine_args import build_vllm_argv
from raylm.training.data.steps import choose_steps
from raylm.training.planning.decide import decide
from raylm.training.restarts import Failure, find_restart
from tests.data.support import write_rows
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.in_process import train
from tests.support.machines import MODELS, RTX_4090, describe_machines, describe_run, describe_workload
from tests.support.ranks import Ranks, train_rank
from tests.support.tiny_model import build_bf16_sensitive_model
from tests.trainer.support import Rows, make_config, run_in_process


@pytest.fixture
def sensitive(tmp_path: Path) -> Path:
    return build_bf16_sensitive_model(tmp_path / "sensitive")


def pretend_bf16(monkeypatch: pytest.MonkeyPatch, *, has_bf16: bool = True) -> None:
    monkeypatch.setattr("raylm.utils.dtypes._LIMITS_WITHOUT_BF16", ())
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"avx512_bf16": has_bf16})


def list_precisions(run: Path) -> list[str]:
    return [event["precision"] for event in read_events(run) if "precision" in event]


def get_served_dtype(model: Path, *, on_cpu: bool, adapter: Path | None = None) -> str:
    args = ServeArgs(model=str(model), adapter=adapter and str(adapter))
    words = build_vllm_argv(args, str(model), on_cpu=on_cpu, native_bf16=True)
    return words[words.index("--dtype") + 1]


def test_transformers_confirms_which_model_is_sensitive(sensitive: Path, tiny_model_dir: Path) -> None:
    ids = torch.arange(3, 67)[None]

    def measure_gap(folder: Path, dtype: torch.dtype) -> float:
        models = (AutoModelForCausalLM.from_pretrained(folder, dtype=each) for each in (dtype, torch.float32))
        rounded, exact = (model(ids).logits[0].float().log_softmax(-1) for model in models)
        return torch.nn.functional.kl_div(rounded, exact, log_target=True, reduction="batchmean").item()

    assert measure_gap(sensitive, torch.bfloat16) > 2 * MAX_GAP
    assert measure_gap(sensitive, torch.float16) < MAX_GAP / 2
    assert measure_gap(tiny_model_dir, torch.bfloat16) < MAX_GAP / 10


def test_auto_trains_and_evaluates_a_sensitive_model_as_fp32_does(
    sensitive: Path,
    write_dataset: WriteDataset,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    pretend_bf16(monkeypatch)
    caplog.set_level(logging.INFO, "raylm")
    validation = write_dataset(PAIRS[8:12], "eval.json")
    settings = [f"data.train={write_dataset(PAIRS[:8])}", f"data.eval={validation}", "export.enabled=true"]
    losses = {}
    for precision in ("auto", "fp32"):
        train(make_config(sensitive, tmp_path / precision, *settings, f"training.precision={precision}"))
        losses[precision] = [line["eval/loss"] for line in read_metrics(tmp_path / precision) if "eval/loss" in line]
        assert find_record(tmp_path / precision / "export").unfit_precisions == ("bf16",)
    assert losses["auto"] == losses["fp32"]
    assert re.search("Restarting with precision=fp32: .* bf16 would spoil this model", caplog.text)

    result = raylm.evaluate(None, [f"model={tmp_path / 'auto'}", f"data={validation}", "metrics=[loss]"])
    assert f"{losses['auto'][-1]:.3f}" in str(result)
    assert "runs in fp32" in caplog.text
    assert "runs in bf16" not in caplog.text  # neither does the base
    raylm.evaluate(None, [f"model={tmp_path / 'auto'}", f"data={validation}", "metrics=[loss]", "dtype=bfloat16"])
    assert "bfloat16 is too coarse" in caplog.text


def test_a_reward_model_avoids_what_spoils_its_base(
    sensitive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_bf16(monkeypatch)
    pairs = [{"prompt": f"q{number}", "chosen": "yes", "rejected": "no"} for number in range(8)]
    settings = [f"data.train={write_rows(tmp_path / 'pairs.jsonl', pairs)}", "objective.name=reward", "max_steps=1"]
    train(make_config(sensitive, tmp_path / "run", *settings, "precision=auto", "export.enabled=true"))
    assert list_precisions(tmp_path / "run") == ["fp32"]
    assert find_record(tmp_path / "run/export").unfit_precisions == ("bf16",)


def test_a_resumed_run_keeps_its_precision_where_it_can(
    tiny_model_dir: Path,
    write_dataset: WriteDataset,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "raylm")
    settings = [f"data.train={write_dataset(PAIRS[:8])}", "training.precision=auto", "resume=auto", "num_epochs=auto"]
    for steps, has_bf16 in enumerate([True, False, True], 1):
        pretend_bf16(monkeypatch, has_bf16=has_bf16)
        train(make_config(tiny_model_dir, tmp_path / "run", *settings, f"max_steps={steps}"))
        monkeypatch.setattr("raylm.trainer.main.find_unfit_precisions", lambda *_: pytest.fail("measured again"))
    assert list_precisions(tmp_path / "run") == ["bf16", "fp32", "fp32"]
    assert "training.precision was" not in caplog.text


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
@pytest.mark.parametrize("method", ["lora", "qlora"])
def test_an_explicit_precision_wins_and_the_record_has_what_the_model_needs(
    precision: str, method: str, sensitive: Path, tmp_path: Path
) -> None:
    settings = [f"training.method={method}", f"training.precision={precision}", "max_steps=1", "export.enabled=true"]
    run_in_process(make_config(sensitive, tmp_path / "run", *settings), Rows())
    assert list_precisions(tmp_path / "run") == [precision]
    assert find_record(tmp_path / "run/export").unfit_precisions == ("bf16",)
    assert get_served_dtype(tmp_path / "run/export", on_cpu=True) == "float32"
    assert get_served_dtype(sensitive, on_cpu=False, adapter=tmp_path / "run/adapter") == "float16"


def test_a_model_that_happened_to_train_in_fp32_serves_in_bf16(tiny_model_dir: Path, tmp_path: Path) -> None:
    run_in_process(make_config(tiny_model_dir, tmp_path, "max_steps=1", "export.enabled=true"), Rows())
    assert find_record(tmp_path / "export").unfit_precisions == ()
    assert get_served_dtype(tmp_path / "export", on_cpu=True) == "bfloat16"


def test_a_model_is_measured_once_until_its_files_change(
    sensitive: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raylm")
    counts = []
    for number, rate in enumerate([1e-2, 1e-3, 1e-3]):
        if number == 2:
            (sensitive / "model.safetensors").touch()
        run_in_process(make_config(sensitive, tmp_path / str(number), "max_steps=1", f"learning_rate={rate}"), Rows())
        counts.append(caplog.text.count("bf16 raises the loss"))
    assert counts == [1, 1, 2]


@pytest.mark.parametrize(
    "settings",
    [
        ("training.strategy=fsdp", "training.method=full"),
        ("training.strategy=fsdp", "training.method=qlora"),
        ("training.strategy=deepspeed", "deepspeed.stage=3", "training.method=lora"),
    ],
)
def test_sharded_weights_are_measured_in_place(
    settings: tuple[str, ...], pool: Ranks, sensitive: Path, tmp_path: Path
) -> None:
    config = make_config(sensitive, tmp_path / "run", *settings, "num_workers=2", "precision=bf16", "max_steps=1")
    pool.run(2, train_rank, config, Rows())
    assert read_meta(find_newest_checkpoint(tmp_path / "run/checkpoints")).unfit_precisions == ("bf16",)


def test_a_model_without_a_record_is_not_spoiled(sensitive: Path, tiny_model_dir: Path, tmp_path: Path) -> None:
    def choose(folder: Path, *, on_gpu: bool) -> str:
        return choose_inference_precision([InferenceConfig(model=str(folder))], on_gpu=on_gpu, has_bf16=True)

    assert choose(sensitive, on_gpu=False) == "fp32"
    assert choose(tiny_model_dir, on_gpu=False) == "bf16"
    AutoModelForCausalLM.from_pretrained(sensitive, dtype=torch.float16).save_pretrained(tmp_path / "half")
    assert choose(tmp_path / "half", on_gpu=True) == "fp16"


@pytest.mark.parametrize(("strategy", "expected"), [("fsdp", "fp16"), ("deepspeed", "fp32")])
def test_a_later_stage_on_gpus_follows_the_record(strategy: str, expected: str, sensitive: Path) -> None:
    ExportRecord(unfit_precisions=("bf16",)).write(sensitive)
    config = make_config(sensitive, Path("unused"), "precision=auto", f"strategy={strategy}", "num_workers=2")
    assert choose_training_precision(config, on_gpu=True, has_bf16=True) == expected


@pytest.mark.slow
def test_a_wider_precision_gets_more_gpus_or_stops_with_the_choices(tmp_path: Path) -> None:
    config = describe_run(MODELS["Llama 8B"], tmp_path / "model", "export.enabled=false", "max_seq_len=1024")
    workload = describe_workload(config, 16)
    data = SimpleNamespace(workload=workload, order=workload.order, steps=choose_steps(config, workload.table))
    resolved = SimpleNamespace(config=config, choose_rate=lambda _: 1e-4)
    run = SimpleNamespace(config=config, resolved=resolved, dir=RunDir(tmp_path))
    error = UnfitPrecisionError("model", "is spoiled.")
    error.unfit = ("bf16", "fp16")

    def restart(num_gpus: int):
        machines = describe_machines(RTX_4090, num_gpus)
        choices = decide(resolved, data.steps, workload, machines).choices
        return find_restart(Failure(error, choices, run, data, machines)).choices

    wider = restart(4)
    assert (wider.precision, wider.strategy, wider.num_workers > 1) == ("fp32", "fsdp", True)
    with pytest.raises(DoesNotFitError, match=r"needs fp32, since bf16 and fp16 .* It fits with .* precision=bf16"):
        restart(1)
