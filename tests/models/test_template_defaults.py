"""`data.system` and template variables as defaults of the exported chat template, rendered by transformers."""

from pathlib import Path
from typing import Any

import pytest
from transformers import AutoTokenizer

from raylm.config.evaluation import EvaluateConfig
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.evaluation.run import _share_system_prompt
from raylm.models.export.probe import make_probe_prompts
from raylm.models.template_defaults import read_default_system
from raylm.training.export import prepare_export_tokenizer
from tests.tiny import AWKWARD_TEXT, CHATML, build_tokenizer

PLAIN = "{% for message in messages %}{{ message.role }}: {{ message.content }};{% endfor %}"
PARTS = (
    "{% for message in messages %}{{ message.role }}: "
    "{% for part in message.content %}{{ '<image>' if part.type == 'image' else part.text }}{% endfor %};{% endfor %}"
)
QUESTION = {"role": "user", "content": "Hi"}


def export(template: str | dict[str, str] | None, /, **data: Any) -> Any:
    tokenizer = build_tokenizer()
    tokenizer.chat_template = template
    settings = {"model": {"path": "base"}, "data": {"train": "rows.jsonl", **data}, "run": {"dir": "run"}}
    return prepare_export_tokenizer(load_config(TrainConfig, settings), tokenizer)[0]


def render(tokenizer: Any, *messages: dict[str, Any], **options: Any) -> str:
    return str(tokenizer.apply_chat_template(list(messages), tokenize=False, **options))


def test_any_text_survives_saving_and_loading(tmp_path: Path) -> None:
    template = "\n {{ note }}|" + PLAIN
    export(template, system=AWKWARD_TEXT, chat_template_kwargs={"note": AWKWARD_TEXT}).save_pretrained(tmp_path)
    loaded = AutoTokenizer.from_pretrained(tmp_path)
    assert render(loaded, QUESTION) == f"\n {AWKWARD_TEXT}|system: {AWKWARD_TEXT};user: Hi;"
    assert read_default_system(str(tmp_path)) == AWKWARD_TEXT


@pytest.mark.parametrize(("role", "content"), [("system", "Mine"), ("developer", "Mine"), ("system", "")])
def test_a_requests_own_system_prompt_wins(role: str, content: str) -> None:
    tokenizer = export(PLAIN, system="Trained")
    assert render(tokenizer, {"role": role, "content": content}, QUESTION) == f"{role}: {content};user: Hi;"


def test_it_overrides_a_presets_default() -> None:
    tokenizer = export(None, system="Trained", template="qwen2_5")
    assert render(tokenizer, QUESTION) == "<|im_start|>system\nTrained<|im_end|>\n<|im_start|>user\nHi<|im_end|>\n"


def test_each_named_template_gets_it_in_its_own_content_format() -> None:
    tokenizer = export({"default": PARTS, "tool_use": "tools;" + PLAIN}, system="Trained")
    assert render(tokenizer, {"role": "user", "content": [{"type": "image"}]}) == "system: Trained;user: <image>;"
    assert render(tokenizer, QUESTION, tools=[{"name": "f"}]) == "tools;system: Trained;user: Hi;"


@pytest.mark.parametrize(
    "template", [None, "{{ raise_exception('no') if messages[0].role == 'system' else '' }}" + PLAIN]
)
def test_a_model_without_a_system_role_keeps_its_template(template: str | None) -> None:
    assert export(template, system="Trained").chat_template == template


def test_training_an_export_again_keeps_or_replaces_its_prompt() -> None:
    first = export(PLAIN, system="First", chat_template_kwargs={"note": 1}).chat_template
    assert render(export(first), QUESTION) == "system: First;user: Hi;"
    second = export(first, system="Second")
    assert render(second, QUESTION) == "system: Second;user: Hi;"
    assert "First" not in second.chat_template


def test_a_long_prompt_does_not_make_the_weight_check_more_expensive() -> None:
    assert make_probe_prompts(export(CHATML, system="word " * 1000)) == make_probe_prompts(export(CHATML))


def test_the_base_is_evaluated_with_the_same_prompt(tmp_path: Path) -> None:
    for name, system in (("base", None), ("new", "New"), ("old", "Old")):
        export(PLAIN, system=system).save_pretrained(tmp_path / name)

    def choose(against: str, **settings: str) -> str | None:
        models = {"model": str(tmp_path / "new"), "against": str(tmp_path / against)}
        return _share_system_prompt(load_config(EvaluateConfig, {**models, "data": "rows.jsonl", **settings})).system

    assert choose("base") == "New"
    assert choose("base", system="Mine") == "Mine"
    assert choose("old") is None
