"""Whether the tokens of the policy, its template and its teacher fit together."""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from huggingface_hub import try_to_load_from_cache
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

import raylm
from raylm.config.data import DataConfig
from raylm.config.load import load_config
from raylm.config.shared import ModelConfig, RopeConfig
from raylm.config.sweep import SweepConfig
from raylm.data.formats.preferences import build_exchange
from raylm.data.templates.resolve import collect_end_token_ids
from raylm.engines.vllm_engine import make_model_options
from raylm.errors import ConfigError, ModelError
from raylm.models.load import read_stored_dtype
from raylm.models.template_defaults import set_default_system
from raylm.runs.attempts import read_attempts
from raylm.training.preflight import check_run
from raylm.training.resolve import resolve_data
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trial_configs import TrialConfigs
from tests.stored.support import read_losses
from tests.support import in_process
from tests.support.conversations import PAIRS
from tests.support.fake_hub import FakeHub
from tests.support.tiny_model import CHATML, build_tiny_model, build_tokenizer
from tests.trainer.support import ONE_MICRO_BATCH, Rows, make_config, run_in_process

pytestmark = pytest.mark.integration

Check = Callable[..., str]
Choose = Callable[..., tuple[str, tuple[int, ...]]]
IM_START = 1
IM_END = 2
LORA = ("data.template=chatml", "training.method=lora")
ONLINE = ("objective.name=online_distill", "rollout.max_tokens=8")


@pytest.fixture
def check(write_dataset: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> Check:
    """Returns a function that checks a run, and returns its warnings."""

    def check_model(model: Path, *settings: str) -> str:
        caplog.clear()
        check_run(make_config(model, tmp_path / "run", f"data.train={write_dataset(PAIRS)}", *settings))
        return caplog.text

    return check_model


def build_base_model(folder: Path, *, tied: bool = True, template: str | None = None) -> Path:
    """Saves a model that ends texts with <|endoftext|>, and has almost the same row for the tokens of ChatML. With an
    untied output layer, it has several files."""
    model = AutoModelForCausalLM.from_pretrained(build_tiny_model(folder / "first", tie_word_embeddings=tied))
    rows = model.get_output_embeddings().weight.data
    rows[IM_END] = rows[IM_START] + 1e-3
    model.bfloat16().save_pretrained(folder, max_shard_size="1GB" if tied else "20KB")
    tokenizer = build_tokenizer()
    tokenizer.eos_token = "<|endoftext|>"
    tokenizer.chat_template = template
    tokenizer.save_pretrained(folder)
    return folder


@pytest.fixture
def choose(write_dataset: Any, tmp_path: Path) -> Choose:
    """Returns a function that gives a run's template and trainable tokens, and checks that a preview agrees."""

    def choose_for(model: Path, *settings: str) -> tuple[str, tuple[int, ...]]:
        config = make_config(model, tmp_path / "run", f"data.train={write_dataset(PAIRS)}", *settings)
        chosen = check_run(config).config
        previewed, dataset = resolve_data(config)
        assert (dataset.config.template, previewed.lora) == (chosen.data.template, chosen.lora)
        return chosen.data.template, chosen.lora.trainable_token_indices

    return choose_for


@pytest.mark.parametrize(
    ("tied", "settings", "expected"),
    [
        (True, ("method=lora",), ("plain", ())),
        (False, ("method=lora",), ("plain", ())),
        (True, ("training.freeze=[embed_tokens]",), ("plain", ())),
        (False, ("training.freeze=[embed_tokens]",), ("auto", ())),
        (True, (), ("auto", ())),
        (True, ("method=lora", "data.ensure_end_token=false"), ("auto", ())),
        (True, ("method=lora", "lora.trainable_token_indices=[2]"), ("auto", (IM_END,))),
        (False, (*LORA, "lora.modules_to_save=[lm_head]"), ("chatml", ())),
        (True, (*LORA, "lora.trainable_token_indices=[1]"), ("chatml", (IM_START, IM_END))),
        (True, (*LORA, "data.template=deepseek"), ("deepseek", ())),
    ],
)
def test_a_run_ends_answers_with_a_token_that_it_knows_or_trains(
    choose: Choose, tmp_path: Path, tied: bool, settings: tuple[str, ...], expected: object
) -> None:
    assert choose(build_base_model(tmp_path / "base", tied=tied, template=CHATML), *settings) == expected


def test_a_learned_end_token_is_kept_and_a_frozen_one_is_refused(
    choose: Choose, tiny_model_dir: Path, tmp_path: Path
) -> None:
    assert choose(tiny_model_dir, "method=lora") == ("auto", ())
    base = build_base_model(tmp_path / "base", template=CHATML)
    with pytest.raises(ConfigError, match="Don't freeze the output layer"):
        choose(base, "template=chatml", "training.freeze=[embed_tokens]")
    tokenizer = build_tokenizer()  # its own end token is the unlearned one, so the plain template wouldn't help
    tokenizer.save_pretrained(base)
    assert choose(base, "method=lora") == ("auto", (IM_END,))


def test_a_hub_model_is_judged_by_its_weights_without_downloading_them(
    choose: Choose, write_dataset: Any, tmp_path: Path, hub: FakeHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub.repository = "team/base"
    base = build_base_model(tmp_path / "base", template=CHATML)
    commit = hub.commit({file.name: file.read_bytes() for file in base.glob("*.*")})
    model = Path("team/base")
    settings = ("method=lora", "learning_rate=0.001", f"model.revision={commit}")
    assert choose(model, *settings) == ("plain", ())
    config = make_config(model, tmp_path / "run", f"data.train={write_dataset(PAIRS)}", *settings)
    raylm.plan(config, tokens_per_second=1)
    assert not try_to_load_from_cache("team/base", "model.safetensors", revision=commit)
    with monkeypatch.context() as offline:
        offline.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
        with pytest.raises(ModelError, match=r"set template=plain, or 'lora.trainable_token_indices=\[2\]'"):
            choose(model, *settings)
        assert choose(model, *settings, "template=plain") == ("plain", ())
        assert choose(model, *settings, "lora.trainable_token_indices=[2]") == ("auto", (IM_END,))
    read_stored_dtype(config.model)  # as a worker does
    assert try_to_load_from_cache("team/base", "model.safetensors", revision=commit)


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ({"text": "hello"}, ("auto", ())),
        ({"type": "text2text", "input": "hello", "output": " world"}, ("auto", ())),
        ({"prompt": "hello", "completion": "world"}, ("plain", ())),
        ({"text": "<|im_start|>user\nhi<|im_end|>\n<|im_start|>assistant\nyes<|im_end|>\n"}, ("auto", (IM_END,))),
        ({"input_ids": [5, 6, IM_END]}, ("auto", (IM_END,))),
        (
            {"messages": build_exchange("hi", "yes"), "tools": [{"type": "function", "function": {"name": "f"}}]},
            ("auto", (IM_END,)),
        ),
    ],
)
def test_the_rows_decide_whether_the_own_template_is_needed(
    choose: Choose, tmp_path: Path, row: dict[str, Any], expected: object
) -> None:
    (tmp_path / "plain.jsonl").write_text(json.dumps(row))
    base = build_base_model(tmp_path / "base", template=CHATML)
    assert choose(base, "method=lora", f"data={tmp_path}/plain.jsonl") == expected


@pytest.mark.parametrize("tied", [True, False])
def test_only_the_row_of_the_end_token_is_trained(check: Check, choose: Choose, tmp_path: Path, tied: bool) -> None:
    base = build_base_model(tmp_path / "base", tied=tied)
    assert "Only the merged model can be served" in check(base, *LORA)
    assert choose(base, *LORA) == ("chatml", (IM_END,))
    rows = Rows()
    for ids in rows.ids:
        ids[-1] = IM_END
    chosen = (*LORA, f"lora.trainable_token_indices=[{IM_END}]")
    run_in_process(make_config(base, tmp_path / "trained", *chosen, ONE_MICRO_BATCH, "export.enabled=true"), rows)
    before = AutoModelForCausalLM.from_pretrained(base).get_output_embeddings().weight
    after = load_file(tmp_path / "trained/export/model.safetensors")
    changed = (after["model.embed_tokens.weight" if tied else "lm_head.weight"] != before).any(dim=1)
    assert changed.nonzero().flatten().tolist() == [IM_END]
    assert (tmp_path / "trained/adapter/raylm_export.json").is_file()
    assert check(base, *LORA, f"lora.adapter={tmp_path / 'trained/adapter'}") == ""
    assert check(tmp_path / "trained/export", *LORA) == ""


@pytest.fixture
def sums(tmp_path: Path) -> str:
    (tmp_path / "sums.csv").write_text("question,answer\n" + "".join(f"What is {n}+1?,{n + 1}\n" for n in range(40)))
    return f"data={tmp_path}/sums.csv"


def test_the_chosen_template_is_recorded_resumed_exported_and_evaluated(sums: str, tmp_path: Path) -> None:
    base = build_base_model(tmp_path / "base", template=CHATML)
    run = tmp_path / "run"
    settings = [f"model={base}", sums, f"output={run}", "method=lora", "precision=fp32", "eval_ratio=0.2"]
    in_process.train(None, [*settings, "max_steps=1"])
    in_process.train(run / "config.yaml", ["max_steps=2", "resume=auto"])
    assert [attempt.settings["data"]["template"] for attempt in read_attempts(run)] == ["plain", "plain"]
    exported = AutoTokenizer.from_pretrained(run / "export")
    prompt = exported.apply_chat_template(
        [{"role": "user", "content": "q"}], add_generation_prompt=True, tokenize=False
    )
    assert prompt == "User: q\n\nAssistant:\n"
    (result,) = raylm.evaluate(str(run), metrics="loss", dtype="float32", output=str(tmp_path / "scores")).results
    assert next(iter(result.scores.values())).value == pytest.approx(read_losses(run)["eval/loss@0"], abs=1e-3)


@pytest.mark.parametrize("template", ["auto", "chatml"])
def test_a_run_from_before_the_choice_resumes_without_it(sums: str, tmp_path: Path, template: str) -> None:
    base = build_base_model(tmp_path / "base", template=CHATML)
    run = tmp_path / "run"
    settings = [f"model={base}", sums, f"output={run}", "method=lora", f"template={template}", "export.enabled=false"]
    in_process.train(None, [*settings, "max_steps=1", "data.ensure_end_token=false"])
    for file in [run / "attempts.jsonl", *run.glob("checkpoints/*/*.json")]:
        file.write_text(re.sub(r',\s*"(data\.)?ensure_end_token": false', "", file.read_text()))
        assert "ensure_end_token" not in file.read_text()
    in_process.train(None, [*settings, "max_steps=2", "resume=auto"])
    resumed = read_attempts(run)[1].load_config()
    assert (resumed.data.template, resumed.lora.trainable_token_indices) == (template, ())


def test_trials_make_the_same_choice(sums: str, tmp_path: Path) -> None:
    base = build_base_model(tmp_path / "base", template=CHATML)

    def check_trials(key: str, choices: list[Any], **data: str) -> list[tuple[str, tuple[int, ...]]]:
        shared = {"model": {"path": str(base)}, "data": {"train": sums.removeprefix("data="), **data}}
        sweep = {"base": shared, "space": {key: {"choice": choices}}, "search": {"name": "grid"}}
        checked = TrialConfigs(load_config(SweepConfig, sweep), SweepDir(tmp_path / "sweep")).check()
        return [(run.config.data.template, run.config.lora.trainable_token_indices) for _, run in checked]

    assert check_trials("lora.rank", [2, 4]) == [("plain", ())] * 2
    assert check_trials("lora.rank", [2, 4], template="chatml") == [("chatml", (IM_END,))] * 2
    with pytest.raises(ConfigError, match="`plain` in only some trials"):
        check_trials("training.method", ["lora", "full"])


def test_a_row_that_does_not_exist_is_refused(check: Check, tiny_model_dir: Path) -> None:
    with pytest.raises(ModelError, match="287 is out of range for the model"):
        check(tiny_model_dir, *LORA, "lora.trainable_token_indices=[287]")


def test_a_teacher_can_have_more_tokens_but_not_fewer(check: Check, tmp_path: Path) -> None:
    """The additional tokens have the ids of padding rows of the model, which is otherwise equal to the teacher."""
    model = build_tiny_model(tmp_path / "model", vocab_size=296)
    weights = AutoModelForCausalLM.from_pretrained(model)
    weights.get_output_embeddings().weight.data[287:] = 10 * torch.randn(9, 32)
    teacher = tmp_path / "teacher"
    weights.save_pretrained(teacher)
    tokenizer = build_tokenizer()
    tokenizer.add_tokens(["<think>", "</think>"])
    tokenizer.save_pretrained(teacher)
    settings = ["objective.name=distill", f"objective.teacher={teacher}"]
    assert "(2, such as <think>)" in check(model, *settings)
    lines = run_in_process(make_config(model, tmp_path / "trained", *settings, "training.max_steps=1"), Rows())
    assert lines[-1]["train/loss"] == pytest.approx(0, abs=1e-5)
    with pytest.raises(
        ModelError, match=r"a different vocabulary.* 287 is '<think>'.*raylm generate .*model data=PROMPTS"
    ):
        check(teacher, "objective.name=distill", f"objective.teacher={model}")


@pytest.mark.parametrize("template", [None, CHATML])
def test_different_end_tokens_of_model_and_teacher_are_reported(
    check: Check, tiny_model_dir: Path, tmp_path: Path, template: str | None
) -> None:
    """After the training that the warning recommends, there is no warning."""
    base = build_base_model(tmp_path / "base", template=template)
    teacher = f"objective.teacher={tiny_model_dir}"
    warnings = check(base, *ONLINE, teacher, "data.template=chatml")
    assert "ends completions with <|im_end|>, but the model with <|endoftext|>" in warnings
    assert "First train the model with objective=sft or distill" in warnings
    assert "ends completions" not in check(base, "objective=distill", teacher, "template=chatml")
    assert "Use a chat template" in check(base, "objective=distill", teacher, "template=deepseek")
    assert "ends completions" not in check(base, *ONLINE, f"objective.teacher={base}", "template=deepseek")
    first = ["data.template=chatml", "export.enabled=true", "training.max_steps=1"]
    run_in_process(make_config(base, tmp_path / "sft", *first), Rows())
    assert "ends completions" not in check(tmp_path / "sft/export", *ONLINE, teacher)


def test_a_teachers_exported_system_prompt_is_reported(check: Check, tiny_model_dir: Path, tmp_path: Path) -> None:
    teacher = build_tiny_model(tmp_path / "teacher")
    (teacher / "chat_template.jinja").write_text(set_default_system(CHATML, "Be brief."))
    settings = ["objective.name=distill", f"objective.teacher={teacher}"]
    assert "runs without its own system prompt" in check(tiny_model_dir, *settings)
    assert "objective.teacher" not in check(tiny_model_dir, *settings, "system=Be brief.")


def test_engines_stop_at_the_end_of_the_template_also_without_datasets() -> None:
    tokenizer = build_tokenizer()
    assert collect_end_token_ids(tokenizer, "tiny", DataConfig(train="rows.jsonl")) == [IM_END]
    tokenizer.chat_template = None
    assert collect_end_token_ids(tokenizer, "tiny", DataConfig(train="rows.jsonl", template="chatml")) == [IM_END]


def test_engines_get_the_settings_of_the_model(check: Check, tiny_model_dir: Path) -> None:
    rope = RopeConfig(type="linear", factor=2)
    section = ModelConfig(path=str(tiny_model_dir), revision="v1", trust_remote_code=True, rope=rope)
    assert make_model_options(section, {"hf_overrides": {"head_dtype": "float32"}}) == {
        "revision": "v1",
        "trust_remote_code": True,
        "hf_overrides": {
            "head_dtype": "float32",
            "max_position_embeddings": 256,
            "rope_parameters": {"rope_type": "linear", "factor": 2, "rope_theta": 10000},
        },
    }
    dynamic = ["model.rope.type=dynamic", "model.rope.factor=2"]
    with pytest.raises(ConfigError, match="compute different frequencies"):
        check(tiny_model_dir, *ONLINE, f"objective.teacher={tiny_model_dir}", *dynamic)
