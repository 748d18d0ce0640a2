"""Inputs that may move but not change when a run resumes or is exported, and the description of the next step."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

import raylm
from raylm.config.train import TrainConfig
from raylm.errors import CheckpointError
from raylm.runs.attempts import Attempt, read_attempts
from raylm.runs.checkpoints.layout import find_newest_checkpoint, list_checkpoints
from raylm.training.resume.pins import HubPins
from raylm.training.resume.point import describe_resume
from tests.support.in_process import train
from tests.trainer.support import Rows, make_attempt, make_config, read_checkpoint, run_in_process

OLD = "a" * 40
NEW = "b" * 40
OTHER = "learning rate {} (with the previous 20 steps: {})"


@pytest.mark.parametrize(
    ("step", "num_steps", "former", "line"),
    [
        (10, 20, 20, "step 11 of 20, learning rate 5e-05"),
        (10, 20, None, "step 11 of 20, learning rate 5e-05"),
        (10, 40, 20, f"step 11 of 40, {OTHER.format('7.5e-05', '5e-05')}"),
        (20, 40, 20, f"step 21 of 40, {OTHER.format('5e-05', '5e-06')}"),
        (20, 20, 20, "step 21 of 21, learning rate 5e-06"),
    ],
)
def test_a_run_of_another_length_says_its_next_learning_rate(
    tiny_model_dir: Path, tmp_path: Path, step: int, num_steps: int, former: int | None, line: str
) -> None:
    config = make_config(
        tiny_model_dir, tmp_path, "schedule.name=linear", "schedule.warmup_steps=0", "optimizer.learning_rate=1e-4"
    )
    assert describe_resume(config, step, num_steps, former) == line


def compare(before: Attempt, config: TrainConfig) -> list[str]:
    now = make_attempt(config)
    return before.compare(now.settings, now.fingerprint)


def edit_json(file: Path, **entries: object) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | entries))


def double_weights(model: Path) -> None:
    for file in model.glob("*.safetensors"):
        save_file({name: 2 * weight for name, weight in load_file(file).items()}, file)


@pytest.fixture
def base(tiny_model_dir: Path, tmp_path: Path) -> Path:
    return shutil.copytree(tiny_model_dir, tmp_path / "base")


@pytest.fixture
def config(base: Path, tmp_path: Path) -> TrainConfig:
    """One step of full fine-tuning."""
    rows = tmp_path / "rows.jsonl"
    rows.write_text("\n".join(json.dumps({"prompt": f"hello {number}", "completion": "yes"}) for number in range(8)))
    return make_config(base, tmp_path / "run", f"data.train={rows}", "training.max_steps=1")


def test_a_template_may_move_but_not_change(tiny_model_dir: Path, tmp_path: Path) -> None:
    file = tmp_path / "mine.yaml"
    file.write_text("{base: chatml, default_system: You are kind.}")
    config = make_config(tiny_model_dir, tmp_path, f"data.template={file}")
    before = make_attempt(config)
    moved = file.rename(tmp_path / "renamed.yaml")
    assert not compare(before, make_config(tiny_model_dir, tmp_path, f"data.template={moved}"))
    file.write_text("{base: chatml, default_system: You are Bob.}")
    assert compare(before, config) == ["the content of data.template has changed"]


@pytest.mark.parametrize("setting", ["model.path", "objective.teacher"])
def test_a_model_may_move_and_be_resharded_but_not_change(tiny_model_dir: Path, base: Path, setting: str) -> None:
    distill = (tiny_model_dir, Path("run"), "objective.name=distill", f"objective.teacher={tiny_model_dir}")
    before = make_attempt(make_config(*distill))
    (base / "model.safetensors").unlink()
    AutoModelForCausalLM.from_pretrained(tiny_model_dir).save_pretrained(base, max_shard_size="40KB")
    assert len(list(base.glob("*.safetensors"))) > 1
    moved = make_config(*distill, f"{setting}={base}")
    assert not compare(before, moved)
    double_weights(base)
    assert compare(before, moved) == [
        f'{setting} was "{tiny_model_dir}" and is now "{base}"',
        f"the content of {setting} has changed",
    ]


def test_generation_settings_count_only_if_rollouts_use_them(base: Path) -> None:
    grpo = ("objective.name=grpo", "rollout.rewards=rewards.py:score", "rollout.max_tokens=8")
    configs = [make_config(base, Path("run"), *settings) for settings in ((), grpo, (*grpo, "rollout.agent=a.py:f"))]
    attempts = list(map(make_attempt, configs))
    edit_json(base / "generation_config.json", max_new_tokens=5)
    assert [len(changes) for changes in map(compare, attempts, configs)] == [0, 0, 1]
    edit_json(base / "generation_config.json", eos_token_id=[7, 8])
    assert [len(changes) for changes in map(compare, attempts, configs)] == [0, 1, 1]


def test_an_export_needs_only_the_files_that_it_reads(config: TrainConfig, base: Path, tmp_path: Path) -> None:
    teacher = shutil.copytree(base, tmp_path / "teacher")
    run = train(config, ["objective.name=distill", f"objective.teacher={teacher}"]).run_dir
    shutil.rmtree(teacher)
    (tmp_path / "rows.jsonl").unlink()
    edit_json(base / "generation_config.json", max_new_tokens=5)
    double_weights(base)  # the checkpoint has all weights
    assert raylm.export(run).step == 1
    edit_json(base / "config.json", rms_norm_eps=0.1)
    with pytest.raises(CheckpointError, match=r"exported: the content of model\.path \(config or tokenizer\)"):
        raylm.export(run)


def test_an_export_depends_on_the_initial_adapter_s_config_but_not_its_weights(
    config: TrainConfig, tmp_path: Path
) -> None:
    train(config, ["training.method=lora", "export.enabled=true", f"output={tmp_path}/first"])
    adapter = (tmp_path / "first/adapter").rename(tmp_path / "adapter")  # one in a run would be linked
    lora = ["training.method=lora", f"lora.adapter={adapter}", "training.resume=auto"]
    run = train(config, lora).run_dir
    double_weights(adapter)
    assert raylm.export(run).step == 1
    with pytest.raises(CheckpointError, match=r"resumed: the content of lora\.adapter has changed"):
        train(config, lora)
    edit_json(adapter / "adapter_config.json", lora_alpha=1)
    with pytest.raises(CheckpointError, match=r"exported: the content of lora\.adapter \(config\)"):
        raylm.export(run)


def test_a_refused_resume_names_all_changes_and_its_advice_works(config: TrainConfig, tmp_path: Path) -> None:
    train(config)
    changes = ["training.resume=auto", "run.seed=1", "data.truncation=drop", "optimizer.learning_rate=1e-3"]
    with pytest.raises(CheckpointError, match=r"resume=null and a new output") as caught:
        train(config, changes)
    assert caught.value.problem == (
        'can\'t be resumed: data.truncation was "split" and is now "drop"; run.seed was 0 and is now 1.'
    )
    assert train(config, [*changes, "training.resume=null", f"output={tmp_path}/new"]).steps == 1
    rows = tmp_path / "rows.jsonl"
    rows.write_text(rows.read_text().replace("hello 3", "hello 4"))
    with pytest.raises(CheckpointError, match=r"the content of data\.train \(rows\) has changed"):
        train(config, ["training.resume=auto"])


@pytest.fixture
def main_branch(tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file that names the newest commit of `me/tiny` in the Hub's cache, which has both OLD and NEW."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    folder = tmp_path / "models--me--tiny"
    for commit in (OLD, NEW):
        shutil.copytree(tiny_model_dir, folder / "snapshots" / commit)
    (folder / "refs").mkdir()
    (folder / "refs/main").write_text(OLD)
    return folder / "refs/main"


def test_a_run_keeps_its_hub_commit(config: TrainConfig, main_branch: Path) -> None:
    lora = ["model.path=me/tiny", "training.method=lora", "training.resume=auto"]
    train(config, lora)
    main_branch.write_text(NEW)
    assert train(config, [*lora, "training.max_steps=2"]).steps == 2
    assert read_attempts(Path(config.run.output))[-1].settings["model"]["revision"] == OLD
    with pytest.raises(CheckpointError, match=f'model.revision was "{OLD}" and is now "{NEW}"'):
        train(config, [*lora, f"model.revision={NEW}"])


def test_teachers_and_reward_models_keep_the_commit_of_a_named_branch(base: Path, main_branch: Path) -> None:
    teacher = ("objective.name=online_distill", "objective.teacher=me/tiny", "objective.teacher_revision=main")
    config = make_config(base, Path("run"), *teacher, "rollout.rewards=me/tiny", "rollout.max_tokens=8")
    first = HubPins({})
    first.pin_models(config)
    main_branch.write_text(NEW)
    for commits, expected in ((first.commits, OLD), ({}, NEW)):
        pinned = HubPins(commits).pin_models(config)
        assert pinned.rollout
        assert pinned.objective.teacher_revision == pinned.rollout.rewards[0].revision == expected


def test_a_resumed_run_takes_its_steps_with_the_new_rate(tiny_model_dir: Path, tmp_path: Path) -> None:
    """The optimizer state in the checkpoint must not restore the old learning rate.
    tests/trainer/strategies/test_strategies.py tests other strategies."""
    rows = Rows()
    run_in_process(make_config(tiny_model_dir, tmp_path / "run", "training.max_steps=2"), rows)
    start = find_newest_checkpoint(tmp_path / "run" / "checkpoints")
    assert start is not None
    before = read_checkpoint(start)
    rates = ("schedule.name=constant", "optimizer.learning_rate=1e-12", "optimizer.weight_decay=0.5")
    run_in_process(make_config(tiny_model_dir, tmp_path / "run", *rates), rows, start_from=start, start=2)
    after = read_checkpoint(list_checkpoints(tmp_path / "run" / "checkpoints")[-1])
    assert all(torch.allclose(after[name], before[name], atol=1e-9) for name in before if name.startswith("model/"))
    assert after["optimizer/model.norm.weight/step"] > before["optimizer/model.norm.weight/step"]
