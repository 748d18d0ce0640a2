"""The thinking switch follows the training data, in every command."""

import logging
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoTokenizer

from raylm.cli.entry import main
from raylm.config.data import DataConfig
from raylm.config.generate import GenerateConfig
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.data import thinking
from raylm.data.inspection.preview import mark_trained, preview_rows
from raylm.data.templates.resolve import template_thinks
from raylm.errors import DataError
from raylm.inference.generate import check_generation
from raylm.runs.attempts import read_attempts
from raylm.training.preflight import check_planned_run
from raylm.training.resolve import resolve
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trial_configs import TrialConfigs
from tests.data.support import bot, user, write_rows
from tests.data.templates.support import OFFICIAL_TEMPLATES, build_template_tokenizer, if_shared
from tests.support import in_process
from tests.support.tiny_model import build_thinking_model
from tests.trainer.support import make_config

pytestmark = pytest.mark.integration

OFF = {"enable_thinking": False}
ON = {"enable_thinking": True}
PLAIN = {"prompt": "2 + 2?", "response": "4"}
REASONED = {"messages": [user("2 + 2?"), bot("4", reasoning="pairs")]}
PAIR = {"prompt": "2 + 2?", "chosen": "4", "rejected": "5"}


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_thinking_model(tmp_path_factory.mktemp("thinking"))


def choose(model: Path, folder: Path, rows: list[Any], *settings: str) -> dict[str, Any]:
    data = write_rows(folder / "chosen.jsonl", rows)
    run = resolve(make_config(model, folder / "planned", f"data.train={data}", "data.max_seq_len=512", *settings))
    config = thinking.resolve_thinking(run.config, run.open_train())
    return config.data.chat_template_kwargs


@pytest.mark.parametrize(
    ("rows", "settings", "expected"),
    [
        ([PLAIN], [], OFF),
        ([{"text": "A document."}, PLAIN], [], OFF),
        ([{"prompt": "<think>a</think>?", "response": "I think <think> starts reasoning."}], [], OFF),
        ([{**PLAIN, "response": "<think>\n\n</think>\n\n4"}], [], OFF),
        ([{**REASONED, "chat_template_kwargs": ON}, PLAIN], [], OFF),
        ([PLAIN, REASONED], ["data.max_rows=1"], OFF),
        ([PAIR], ["objective.name=dpo"], OFF),
        ([{"prompt": "2 + 2?", "completion": "4", "label": True}], ["objective.name=kto"], OFF),
        ([PLAIN], ["data.chat_template_kwargs.thinking=true"], {"thinking": True, **OFF}),
        ([PLAIN], ["data.chat_template_kwargs.enable_thinking=true"], ON),
        ([REASONED], ["data.chat_template_kwargs.enable_thinking=false"], OFF),
        ([*[PLAIN] * 3000, REASONED], [], {}),
        ([PLAIN, {**PLAIN, "response": "<think>pairs</think>4"}], [], {}),
        ([PLAIN, {"input": "2 + 2?", "output": "pairs</think>4"}], [], {}),
        ([PAIR, {**PAIR, "rejected": "<think>odd</think>5"}], ["objective.name=dpo"], {}),
        ([PAIR], ["objective.name=reward"], {}),
        ([PLAIN], ["objective.name=grpo", "rollout.rewards=MODEL"], {}),
        ([{"text": "A document."}], [], {}),
        ([PLAIN], ["data.template=chatml"], {}),
    ],
)
def test_the_choice(rows: list[Any], settings: list[str], expected: Any, model: Path, tmp_path: Path) -> None:
    assert choose(model, tmp_path, rows, *(text.replace("MODEL", str(model)) for text in settings)) == expected


def test_every_command_agrees(model: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = write_rows(tmp_path / "rows.jsonl", [PLAIN] * 16)
    run = tmp_path / "run"
    settings = [f"data.train={data}", "training.method=lora", "export.enabled=true", "training.resume=auto"]
    assert check_planned_run(make_config(model, run, *settings)).config.data.chat_template_kwargs == OFF
    for steps in (1, 2):
        in_process.train(make_config(model, run, *settings, f"training.max_steps={steps}"))
    stored = [(attempt.first_step, attempt.settings["data"]["chat_template_kwargs"]) for attempt in read_attempts(run)]
    assert stored == [(0, OFF), (1, OFF)]
    exported = AutoTokenizer.from_pretrained(run / "export")
    assert exported.apply_chat_template([user("Hi")], tokenize=False, add_generation_prompt=True).endswith("</think>")

    assert choose(run / "export", tmp_path, [REASONED]) == ON
    online = ["objective.name=grpo", f"rollout.rewards={model}", "training.method=lora", f"lora.adapter={run}/adapter"]
    assert choose(model, tmp_path, [PLAIN], *online) == OFF
    assert choose(model, tmp_path, [REASONED], *online[2:]) == {}  # the base thinks by default
    generation = [f"model={model}", f"adapter={run}/adapter", f"data={data}", f"output={tmp_path}/out.jsonl"]
    checked = check_generation(load_config(GenerateConfig, {"max_tokens": 8}, generation))
    assert checked.config.chat_template_kwargs.items() >= OFF.items()
    main(["data", "preview", f"model.path={model}", f"data.train={data}"])
    assert "<think></think>⟦4<|im_end|>⟧" in capsys.readouterr().out


def test_all_trials_get_the_choice_and_it_is_logged_once(
    model: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raylm")
    data = str(write_rows(tmp_path / "rows.jsonl", [PLAIN]))
    base = {"model.path": str(model), "data": {"train": data, "eval": data}}
    sweep = {"base": base, "space": {"optimizer.learning_rate": {"choice": [0.1, 0.2]}}, "search": "grid"}
    trials = TrialConfigs(load_config(SweepConfig, sweep), SweepDir(tmp_path / "sweep"))
    runs = [trials.check_trial(trials.build(number, point), point) for number, point in enumerate(trials.build_grid())]
    assert [run.config.data.chat_template_kwargs for run in runs] == [OFF, OFF]
    assert caplog.text.count("thinking is off because no reasoning was found in data.train") == 1


def test_reasoning_beyond_the_search_stops_the_run(
    model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.data.tokenization.raw_tables.MAX_SEARCHED_CHARS", 100)
    data = write_rows(tmp_path / "rows.jsonl", [*[PLAIN] * 20, REASONED])
    with pytest.raises(DataError, match=r"line 21.*has thinking.*\{enable_thinking: true\}"):
        in_process.train(make_config(model, tmp_path / "run", f"data.train={data}"))


@pytest.mark.parametrize(
    "name", ["qwen3", "qwen3_5_think", *if_shared("Qwen-Qwen3-0.6B", "Qwen3.5-4B", "HuggingFaceTB-SmolLM3-3B", "LFM3")]
)
def test_official_templates_train_only_the_answer(name: str, tmp_path: Path) -> None:
    model = build_thinking_model(tmp_path / "model")
    (model / "chat_template.jinja").write_text(OFFICIAL_TEMPLATES[name].read_text())
    data = write_rows(tmp_path / "rows.jsonl", [PLAIN])
    run = check_planned_run(make_config(model, tmp_path / "run", f"data.train={data}"))
    [row] = preview_rows(run.open_train(), count=1)
    _, texts, loss_mask = zip(*row.tokens, strict=True)
    assert "⟦4<|im_end|>⟧" in mark_trained(texts, loss_mask)


@pytest.mark.parametrize(
    ("names", "variables", "expected"),
    [
        ("qwen3 qwen3_5_think qwen3_6 qwen3_8 glm4moe nemotron_3_nano nemotron_3_super", {}, True),
        ("qwen3 qwen3_5_think qwen3_6 qwen3_8 glm4moe nemotron_3_nano nemotron_3_super", OFF, False),
        ("qwen3_5_nothink gemma4 gemma4_v2 gemma4_v5", {}, False),
        ("qwen3_5_nothink gemma4 gemma4_v2 gemma4_v5", ON, True),
        ("deepseek_r1_distill gptoss", {}, True),
        ("deepseek_r1_distill gptoss", OFF, True),
        ("llama3 llama3_1 llama3_2 qwen2_5 qwen2_5_vl qwen3_instruct_2507 qwen3_vl", {}, False),
        ("cohere cohere2 gemma gemma3 idefics3 lfm2 llava_next phi3 phi3_5 smolvlm", {}, False),
        ("llama3 qwen2_5 qwen3_instruct_2507", ON, False),
        *if_shared(
            ("HuggingFaceTB-SmolLM3-3B MiniMax-M2 mistralai-Ministral-3-14B-Reasoning-2512", {}, True),
            ("deepseek-ai-DeepSeek-V3.1 deepseek-ai-DeepSeek-V3.2 tencent-Hy3", {}, False),
            ("deepseek-ai-DeepSeek-V3.1 deepseek-ai-DeepSeek-V3.2", {"thinking": True}, True),
            ("tencent-Hy3", {"reasoning_effort": "high"}, True),
        ),
    ],
)
def test_which_official_templates_think(names: str, variables: dict[str, Any], expected: bool) -> None:
    for name in names.split():
        assert thinks(OFFICIAL_TEMPLATES[name], chat_template_kwargs=variables) == expected, name


def test_a_preset_ignores_the_switch() -> None:
    assert thinks(OFFICIAL_TEMPLATES["qwen3"], template="chatml", chat_template_kwargs=OFF)
    assert not thinks(OFFICIAL_TEMPLATES["qwen2_5"], template="chatml", chat_template_kwargs=ON)


def test_any_variable_can_open_or_close_the_thinking(tmp_path: Path) -> None:
    file = tmp_path / "template.jinja"
    file.write_text("{% set enable_thinking = effort == 'high' %}" + OFFICIAL_TEMPLATES["qwen3_5_think"].read_text())
    assert thinks(file, chat_template_kwargs={"effort": "high"})
    assert not thinks(file)


def thinks(file: Path, **settings: object) -> bool:
    data = load_config(DataConfig, {"train": "rows.jsonl", **settings})
    return template_thinks(data.template, build_template_tokenizer(file), file.stem, data.chat_template_kwargs)
