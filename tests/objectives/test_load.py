"""Policy, teacher and reward model get the same checks, before the start and after loading."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.config.load import load_config
from raylm.config.rollout import RewardConfig
from raylm.config.score import ScoreConfig
from raylm.config.shared import ModelConfig
from raylm.errors import ConfigError, ModelError
from raylm.inference.score import _check_model, check_scoring
from raylm.inference.score_stage import BatchScorer
from raylm.models.load import load_model
from raylm.objectives.build import make_module
from raylm.objectives.load import freeze_model, load_checked
from raylm.objectives.probe import PackingError
from raylm.objectives.roles import make_policy_use
from raylm.rollouts.groups import RolloutGroup
from raylm.rollouts.model_scorer import ModelScorer
from raylm.training.preflight import check_run
from tests.support.conversations import PAIRS, write_conversations
from tests.support.families import build_family
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import CPU, PairRows, Rows, make_config, run_in_process

pytestmark = pytest.mark.integration

Check = Callable[..., None]
ROLES = {
    "policy": ["model.path={}"],
    "teacher": ["objective.name=distill", "objective.teacher={}"],
    "reward": ["objective.name=grpo", "rollout.max_tokens=8", "rollout.rewards={}"],
}
PROMPT = json.dumps({"prompt": "hello", "columns": {}})
UNPACKED = "training.micro_batch_tokens=1"
CUSTOM_CODE = """
from transformers import AutoModel, LlamaConfig, LlamaForCausalLM, LlamaForSequenceClassification, LlamaModel

class CustomConfig(LlamaConfig):
    model_type = "custom"

class CustomModel(LlamaModel):
    config_class = CustomConfig

AutoModel.register(CustomConfig, CustomModel, exist_ok=True)

class CustomForCausalLM(LlamaForCausalLM):
    config_class = CustomConfig

class CustomForSequenceClassification(LlamaForSequenceClassification):
    config_class = CustomConfig
"""


@pytest.fixture
def check(tiny_model_dir: Path, write_dataset: Any, tmp_path: Path) -> Check:
    """Returns a function that checks a run in which a model has a role."""

    def check_role(role: str, model: Path | str, *settings: str) -> None:
        in_role = [setting.format(model) for setting in ROLES[role]]
        data = f"data.train={write_dataset(PAIRS)}"
        check_run(make_config(tiny_model_dir, tmp_path / "checked", data, *in_role, *settings))

    return check_role


def build_model(folder: Path, role: str, **entries: Any) -> Path:
    """Saves a tiny model for a role. entries: replace those of its config.json."""
    build_tiny_model(folder)
    if role == "reward":
        load_model(ModelConfig(path=str(folder)), CPU, scores=True).save_pretrained(folder)
    file = folder / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | entries))
    return folder


def distill(model: Path, teacher: Path | str, run_dir: Path, *settings: str) -> float:
    """Returns the loss of the first step."""
    objective = ["objective.name=distill", f"objective.teacher={teacher}", "training.max_steps=1"]
    lines = run_in_process(make_config(model, run_dir, *objective, *settings), Rows())
    return next(float(line["train/loss"]) for line in lines if "train/loss" in line)


@pytest.mark.parametrize("role", ["policy", "teacher"])
@pytest.mark.parametrize(
    ("entries", "message"),
    [
        ({"max_position_embeddings": 32}, r"64 exceeds the maximum context of .*other, 32 tokens"),
        ({"quantization_config": {"bits": 4, "group_size": 64}}, "other: is quantized in an unknown format"),
        ({"quantization": {"bits": 4, "group_size": 64}}, "other: is quantized in an unknown format"),
        ({"layer_types": ["chunked_attention"] * 2, "attention_chunk_size": 16}, "attention in chunks of 16"),
    ],
)
def test_each_role_is_checked_before_the_start(
    check: Check, tmp_path: Path, role: str, entries: dict[str, Any], message: str
) -> None:
    with pytest.raises(ModelError, match=message):
        check(role, build_model(tmp_path / "other", role, **entries))


def test_older_files_of_bitsandbytes_are_named(check: Check, tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"is quantized \(bitsandbytes\)"):
        check("policy", build_model(tmp_path / "old", "policy", quantization_config={"load_in_8bit": True}))


def test_the_head_must_fit_the_role(check: Check, tiny_model_dir: Path, tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"is a reward model.* Use a language model"):
        check("teacher", build_model(tmp_path / "scorer", "reward"))
    with pytest.raises(ModelError, match="is not a reward model"):
        check("reward", tiny_model_dir)


def test_a_reward_model_needs_a_label_and_readable_weights_but_no_long_context(check: Check, tmp_path: Path) -> None:
    model = build_model(tmp_path / "short", "reward", id2label={0: "good", 1: "bad"}, max_position_embeddings=32)
    check("reward", f"{{path: {model}, label: good}}")
    for source in (model, f"{{path: {model}, label: god}}"):
        with pytest.raises(ModelError, match="good, bad") as raised:
            check("reward", source)
        assert raised.value.where == str(model)
    with pytest.raises(ModelError, match="quantized"):
        check("reward", build_model(tmp_path / "mlx", "reward", quantization={"bits": 4}))


def test_unsupported_attention_is_refused_before_the_start(check: Check, tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"attention=segments: needs a model class that supports it"):
        check("policy", build_family(tmp_path / "bloom", "bloom"), "model.attention=segments")


@pytest.mark.parametrize("family", ["mpt", "bloom"])
def test_a_teacher_that_reads_other_sequences_gets_one_per_micro_batch(
    tiny_model_dir: Path, tmp_path: Path, family: str
) -> None:
    teacher = build_family(tmp_path / family, family)
    expected = distill(tiny_model_dir, teacher, tmp_path / "single", UNPACKED)
    assert expected > 0
    assert distill(tiny_model_dir, teacher, tmp_path / "default") == pytest.approx(expected, rel=1e-6)


def test_a_policy_that_reads_other_sequences_gets_one_per_micro_batch(tmp_path: Path) -> None:
    model = build_family(tmp_path / "mpt", "mpt")
    expected = run_in_process(make_config(model, tmp_path / "single", "training.max_steps=1", UNPACKED), Rows())
    lines = run_in_process(make_config(model, tmp_path / "default", "training.max_steps=1"), Rows())
    for metric in ("train/loss", "train/grad_norm"):
        assert lines[0][metric] == pytest.approx(expected[0][metric], rel=1e-6)


@pytest.mark.parametrize(("max_seq_len", "packs"), [(256, True), (257, False)])
def test_dynamic_rope_packs_only_within_the_original_context(
    tiny_model_dir: Path, tmp_path: Path, max_seq_len: int, packs: bool
) -> None:
    rope = ["model.rope.type=dynamic", "model.rope.factor=2", f"data.max_seq_len={max_seq_len}"]
    use = make_policy_use(make_config(tiny_model_dir, tmp_path, *rope))
    module = load_checked(use, CPU, "fp32", lambda model: freeze_model(model, "fp32")).module
    assert (module.packs_sequences, module.shares_prefixes) == (packs, packs)


def test_a_teacher_gets_the_attention_that_the_policy_would_get(tmp_path: Path) -> None:
    """`segments` does not get the window of this family."""
    experts = {"num_experts": 4, "moe_intermediate_size": 16, "shared_expert_intermediate_size": 16}
    window = {"use_sliding_window": True, "sliding_window": 8}
    model = build_family(tmp_path / "model", "qwen2_moe", num_key_value_heads=2, **experts, **window)
    assert distill(model, model, tmp_path / "run") == pytest.approx(0, abs=1e-5)


@pytest.mark.parametrize("tokens", [1, 64])
def test_pairs_are_refused_if_the_model_cannot_keep_their_sides_apart(tmp_path: Path, tokens: int) -> None:
    model = build_family(tmp_path / "mpt", "mpt")
    config = make_config(model, tmp_path / "run", "objective.name=simpo", f"training.micro_batch_tokens={tokens}")
    with pytest.raises(PackingError):
        run_in_process(config, PairRows())


@pytest.fixture
def custom_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Path]:
    """Returns a function that saves a model with its own code for a role."""
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "modules"))
    monkeypatch.syspath_prepend(tmp_path / "modules")
    heads = ("ForCausalLM", "ForSequenceClassification")
    classes = {"AutoConfig": "custom.CustomConfig", **{f"AutoModel{head}": f"custom.Custom{head}" for head in heads}}

    def build(role: str) -> Path:
        folder = build_model(tmp_path / role, role, model_type="custom", auto_map=classes)
        (folder / "custom.py").write_text(CUSTOM_CODE)
        return folder

    return build


def test_each_model_needs_its_own_permission_to_run_code(
    check: Check, custom_model: Callable[[str], Path], tiny_model_dir: Path, tmp_path: Path
) -> None:
    teacher = custom_model("teacher")
    with pytest.raises(ModelError, match=r"set objective\.teacher_trust_remote_code=true"):
        check("teacher", teacher, "model.trust_remote_code=true")
    trust = "objective.teacher_trust_remote_code=true"
    check("teacher", teacher, trust)
    assert distill(tiny_model_dir, teacher, tmp_path / "run", trust) == pytest.approx(0, abs=1e-5)
    reward = custom_model("reward")
    with pytest.raises(ModelError, match="set trust_remote_code=true next to its path"):
        check("reward", reward)
    check("reward", f"[{{path: {reward}, trust_remote_code: true}}]")
    scorer = ModelScorer(RewardConfig(path=str(reward), trust_remote_code=True), use_gpu=False)
    assert scorer.score(RolloutGroup(PROMPT, ["yes"]), None)[0].reward == 0


def test_evaluate_and_score_run_a_models_code_only_with_permission(
    custom_model: Callable[[str], Path], tiny_model_dir: Path, tmp_path: Path
) -> None:
    data = str(write_conversations(tmp_path / "chats.json", [("hello", "yes")]))
    settings = {"model": str(custom_model("policy")), "against": str(tiny_model_dir), "sample_completions": 0}
    settings |= {"data": data, "output": str(tmp_path / "evals")}
    with pytest.raises(ModelError, match="set trust_remote_code=true"):
        raylm.evaluate(settings)
    base, custom = raylm.evaluate(settings, {"trust_remote_code": True}).rows_dataframe["nats"]
    assert custom == pytest.approx(base)
    config = load_config(ScoreConfig, {"model": str(custom_model("reward")), "data": data, "trust_remote_code": True})
    check_scoring(config)
    BatchScorer(config, _check_model(config), [], use_gpu=False)


def test_teacher_and_reward_model_have_their_own_revisions(
    check: Check, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cache of the hub has only these commits, and no branch."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    commit = "a" * 40
    shutil.copytree(tiny_model_dir, tmp_path / "models--team--teacher/snapshots" / commit)
    build_model(tmp_path / "models--team--reward/snapshots" / commit, "reward")
    revision = f"objective.teacher_revision={commit}"
    check("teacher", "team/teacher", revision)
    assert distill(tiny_model_dir, "team/teacher", tmp_path / "run", revision) == pytest.approx(0, abs=1e-5)
    scorer = ModelScorer(RewardConfig(path="team/reward", revision=commit), use_gpu=False)
    assert scorer.score(RolloutGroup(PROMPT, ["yes"]), None)[0].reward == 0
    with pytest.raises(ModelError, match="hf download team/teacher"):
        check("teacher", "team/teacher")
    with pytest.raises(ConfigError, match=r"teacher_revision needs objective\.teacher"):
        check("policy", tiny_model_dir, revision)


def test_a_model_may_mix_classes_of_blocks(tmp_path: Path) -> None:
    folder = build_family(tmp_path / "model", "jamba", attn_layer_period=2, attn_layer_offset=1)
    config = make_config(folder, tmp_path)
    assert make_module(load_model(config.model, CPU), config, CPU, "fp32").named_trainable_parameters()
