"""A name stands for one model, which knows its step and the runs it descends from."""

import json
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

import raylm
from raylm.cli.entry import main
from raylm.config.load import load_config
from raylm.config.search_space import DimensionConfig
from raylm.config.serving import ModelArgs, ServeConfig
from raylm.config.train import TrainConfig
from raylm.errors import ModelError, NotExportedError
from raylm.models.resolved import ResolvedModel
from raylm.runs.resolve import resolve_model, resolve_models
from raylm.serving.lora.checks import resolve_adapters
from raylm.tuning.space import find_active_dimension
from raylm.utils.display import warn_once
from tests.support import in_process
from tests.support.stages import StopAtStepThree, configure_dpo, configure_sft

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def runs(tiny_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Has `sft`, and `dpo` on top of it. `dpo` was exported at step 2, resumed, and stopped at step 3."""
    folder = tmp_path_factory.mktemp("stages")
    in_process.train(configure_sft(tiny_model_dir, folder / "sft"))
    dpo = configure_dpo(folder / "sft", folder / "dpo")
    in_process.train(dpo)
    stopped = in_process.train(dpo, ["resume=auto", "max_steps=9"], callbacks=[StopAtStepThree()])
    assert stopped.steps == 3
    return folder


@pytest.fixture
def dpo_copy(runs: Path, tmp_path: Path) -> Path:
    return shutil.copytree(runs / "dpo", tmp_path / "dpo")


def follow_advice(error: ModelError) -> None:
    assert main(shlex.split(error.remedy.split("`")[1])[1:]) == 0


def test_other_names_are_their_own_weights(tiny_model_dir: Path) -> None:
    for name in ("org/model", str(tiny_model_dir), "./missing"):
        assert resolve_model(name) == ResolvedModel(name, name)


def test_a_run_its_export_and_its_sweep_are_the_same_model(runs: Path, tmp_path: Path) -> None:
    (tmp_path / "best").symlink_to(runs / "dpo")
    for name in (runs / "dpo", runs / "dpo/export", tmp_path):
        model = resolve_model(str(name))
        assert (model.weights, model.adapter) == (f"{runs}/dpo/export", f"{runs}/dpo/adapter")
        assert (model.base, model.run) == (f"{runs}/sft/export", f"{runs}/dpo")
        assert (model.step, model.newer_step) == (2, 3)
        assert [run.location for run in model.ancestors] == [f"{runs}/dpo", f"{runs}/sft"]


def test_an_adapter_has_a_base_but_no_weights(runs: Path, tiny_model_dir: Path) -> None:
    model = resolve_model(f"{runs}/sft/adapter")
    assert (model.weights, model.base, model.step, model.newer_step) == (None, str(tiny_model_dir), 2, None)
    with pytest.raises(ModelError) as raised:
        model.require_weights()
    assert raised.value.where == f"{runs}/sft/adapter"


def test_every_setting_for_a_model_or_an_adapter_takes_a_run(runs: Path) -> None:
    run = str(runs / "sft")
    served = {"model": run, "speculation": {"method": "draft_model", "model": run}}
    server = resolve_models(load_config(ServeConfig, {"models": [served, {"model": "org/base", "adapter": run}]}))
    assert server.models[0].model == server.models[0].speculation.model == f"{run}/export"
    assert server.models[1].adapter == f"{run}/adapter"
    settings = {"model": run, "data.train": "d", "lora.adapter": run, "rollout.rewards": [run, "mine.py:score"]}
    training = resolve_models(load_config(TrainConfig, {**settings, "objective.name": "grpo"}))
    assert training.lora.adapter == f"{run}/adapter"
    assert [reward.path for reward in training.rollout.rewards] == [f"{run}/export", "mine.py:score"]


def test_each_reading_command_warns_once_with_both_steps(runs: Path, caplog: pytest.LogCaptureFixture) -> None:
    for name in ("sft", "dpo", "dpo"):
        raylm.chat(runs / name, "Hello", max_tokens=1)
    warnings = [record.getMessage() for record in caplog.records if record.name == "raylm.runs.resolve"]
    assert len(warnings) == 2
    assert all("step 2" in warning and "step 3" in warning for warning in warnings)


@pytest.mark.parametrize("publish", [raylm.export_gguf, raylm.push_to_hub, raylm.merge_adapter])
def test_publishing_stops_if_training_went_on(runs: Path, tmp_path: Path, publish: Callable[..., object]) -> None:
    with pytest.raises(ModelError) as raised:
        publish(runs / "dpo", str(tmp_path / "published.gguf"))
    assert raised.value.where == f"{runs}/dpo"
    assert not any(tmp_path.iterdir())
    assert resolve_model(f"{runs}/dpo/export", for_publishing=True).step == 2


def test_a_chosen_step_is_published_even_if_it_is_not_the_last(dpo_copy: Path, tmp_path: Path) -> None:
    with pytest.raises(ModelError) as raised:
        resolve_model(str(dpo_copy), for_publishing=True)
    follow_advice(raised.value)
    assert resolve_model(str(dpo_copy), for_publishing=True).step == 3
    raylm.export(dpo_copy, 2)
    assert main(["export", str(dpo_copy), "--dtype", "fp32", "--gguf", f"{tmp_path}/small.gguf"]) == 0
    copy = resolve_model(str(shutil.copytree(dpo_copy / "export", tmp_path / "copy")))
    assert (copy.step, copy.run, len(copy.ancestors)) == (2, None, 2)


def test_exporting_again_keeps_the_step_unless_training_went_on(dpo_copy: Path) -> None:
    assert raylm.export(dpo_copy).step == 3
    raylm.export(dpo_copy, 2)
    assert main(["export", str(dpo_copy), "--dtype", "fp32"]) == 0
    assert resolve_model(str(dpo_copy)).step == 2


def test_a_checkpoint_gets_the_command_that_exports_it(dpo_copy: Path) -> None:
    checkpoint = str(dpo_copy / "checkpoints/step-00000003")
    for command in (raylm.export, raylm.evaluate, lambda name: raylm.chat(name, "Hello")):
        with pytest.raises(ModelError) as raised:
            command(checkpoint)
        assert raised.value.where == checkpoint
    follow_advice(raised.value)
    assert resolve_model(raised.value.remedy.split()[-1].removesuffix(".")).step == 3
    assert resolve_model(str(dpo_copy)).step == 2


def test_a_run_without_an_export_is_exported_by_the_export_command_alone(dpo_copy: Path, tmp_path: Path) -> None:
    shutil.rmtree(dpo_copy / "export")
    assert resolve_model(str(dpo_copy)).weights is None
    shutil.rmtree(dpo_copy / "adapter")
    with pytest.raises(NotExportedError):
        raylm.chat(dpo_copy, "Hello")
    assert main(["export", str(dpo_copy), "--gguf", f"{tmp_path}/small.gguf"]) == 0
    assert resolve_model(str(dpo_copy)).step == 3


def test_rows_that_an_earlier_stage_memorized_are_no_gain(runs: Path, tiny_model_dir: Path, tmp_path: Path) -> None:
    result = raylm.evaluate(
        runs / "dpo", against=tiny_model_dir, data=runs / "chats.jsonl", output=tmp_path, sample_completions=0
    )
    assert [len(found.exact_ids) for found in result.near_duplicates.rows["chats"].values()] == [0, 12]
    assert result.verdict == "cannot tell"


def test_a_stray_config_file_does_not_change_a_score(runs: Path, tmp_path: Path) -> None:
    model = shutil.copytree(runs / "sft/export", tmp_path / "model-v1")

    def score(output: str) -> object:
        result = raylm.evaluate(model, data=runs / "chats.jsonl", output=tmp_path / output, sample_completions=0)
        return result.results[0].scores

    before = score("before")
    (tmp_path / "config.yaml").write_text(f"model: m\ndata: {{train: {runs}/chats.jsonl, system: Be a pirate.}}")
    assert score("after") == before


def test_a_sweep_on_a_run_suggests_rates_for_its_width(runs: Path) -> None:
    def suggest(model: Path | str) -> DimensionConfig | None:
        values = {"model.path": str(model), "optimizer.name": "adamw"}
        return find_active_dimension([DimensionConfig(suggested=True)], values)

    assert suggest(runs / "sft") == suggest(runs / "sft/export") != suggest("org/m")  # its width is unknown


def test_an_adapters_base_may_be_in_any_ordinary_bucket(runs: Path, tmp_path: Path) -> None:
    adapter = shutil.copytree(runs / "sft/adapter", tmp_path / "shared")
    (adapter / "adapter_config.json").write_text(json.dumps({"base_model_name_or_path": "s3://bucket/base"}))
    assert resolve_model(str(adapter)).base == "s3://bucket/base"


def test_an_export_on_a_larger_disk_still_belongs_to_its_run(dpo_copy: Path, tmp_path: Path) -> None:
    (dpo_copy / "export").symlink_to((dpo_copy / "export").rename(tmp_path / "elsewhere"))
    assert resolve_model(str(dpo_copy)).newer_step == 3


def test_new_tokens_keep_the_ancestors_but_not_a_linked_license(dpo_copy: Path, runs: Path, tmp_path: Path) -> None:
    (tmp_path / "private").write_text("a key")
    (dpo_copy / "export/LICENSE").symlink_to(tmp_path / "private")
    (dpo_copy / "export/NOTICE").write_text("a notice")
    extended = Path(raylm.extend_vocabulary(dpo_copy, tokens="<sum>", output=tmp_path / "extended").output)
    assert [run.location for run in resolve_model(str(extended)).ancestors] == [str(dpo_copy), f"{runs}/sft"]
    assert [(extended / name).exists() for name in ("LICENSE", "NOTICE")] == [False, True]


def test_a_server_for_a_folder_of_runs_warns_too(runs: Path, caplog: pytest.LogCaptureFixture) -> None:
    warn_once.cache_clear()
    resolve_adapters(ModelArgs(model=f"{runs}/sft/export", adapters=str(runs)))
    assert [record.name for record in caplog.records] == ["raylm.runs.resolve"]
