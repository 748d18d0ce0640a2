"""`data.system` and template variables as defaults of the exported chat template, rendered by transformers."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoTokenizer

import raylm
from raylm.config.data import DataConfig
from raylm.config.load import load_config
from raylm.config.serving import ModelArgs
from raylm.config.train import TrainConfig
from raylm.data.templates.resolve import load_chat_template
from raylm.exporting.checkpoint import prepare_export_tokenizer
from raylm.exporting.save import encode_sample_chat
from raylm.models.files.export_record import ExportRecord, find_record
from raylm.rollouts.agents.server import resolve_template_and_parser
from raylm.serving.templates import describe_template_mismatch
from tests.support.tiny_model import AWKWARD_TEXT, CHATML, THINKING_CHATML, build_tiny_model, build_tokenizer

pytestmark = pytest.mark.integration

PLAIN = "{% for message in messages %}{{ message.role }}: {{ message.content }};{% endfor %}"
PARTS = (
    "{% for message in messages %}{{ message.role }}: "
    "{% for part in message.content %}{{ '<image>' if part.type == 'image' else part.text }}{% endfor %};{% endfor %}"
)
QUESTION = {"role": "user", "content": "Hi"}


def export(template: str | dict[str, str] | None, /, **data: Any) -> Any:
    tokenizer = build_tokenizer()
    tokenizer.chat_template = template
    settings = {"model": {"path": "base"}, "data": {"train": "rows.jsonl", **data}, "run": {"output": "run"}}
    return prepare_export_tokenizer(load_config(TrainConfig, settings), tokenizer)[0]


def save(tokenizer: Any, folder: Path) -> None:
    tokenizer.save_pretrained(folder)
    ExportRecord().add_template(tokenizer).write(folder)


def render(tokenizer: Any, *messages: dict[str, Any], **options: Any) -> str:
    return str(tokenizer.apply_chat_template(list(messages), tokenize=False, **options))


def test_any_text_survives_saving_and_loading(tmp_path: Path) -> None:
    template = "\n {{ note }}|" + PLAIN
    save(export(template, system=AWKWARD_TEXT, chat_template_kwargs={"note": AWKWARD_TEXT}), tmp_path)
    loaded = AutoTokenizer.from_pretrained(tmp_path)
    assert render(loaded, QUESTION) == f"\n {AWKWARD_TEXT}|system: {AWKWARD_TEXT};user: Hi;"
    assert find_record(tmp_path).system == AWKWARD_TEXT
    assert find_record(tmp_path).chat_template_kwargs == {"note": AWKWARD_TEXT}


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


def test_a_long_prompt_does_not_make_the_overflow_check_more_expensive() -> None:
    assert encode_sample_chat(export(CHATML, system="word " * 1000)) == encode_sample_chat(export(CHATML))


def test_rendered_prompts_are_still_recognized_when_training_an_export() -> None:
    """This preset writes the system prompt inside the first user turn."""
    rendered = render(export(None, template="llama2"), QUESTION, add_generation_prompt=True)
    template = load_chat_template("auto", export(None, template="llama2", system="Trained"), "export")
    assert template.is_rendered_prompt(rendered)


def test_agents_train_with_the_prompt_that_the_export_will_add() -> None:
    tokenizer = build_tokenizer()
    template, _ = resolve_template_and_parser(tokenizer, DataConfig(train="rows.jsonl", system="Trained"))
    assert render(tokenizer, QUESTION, chat_template=template) == render(export(CHATML, system="Trained"), QUESTION)


@pytest.fixture
def tuned(tiny_model_dir: Path, tmp_path: Path) -> Path:
    """The tiny model with a default system prompt. Only that prompt can make their results differ."""
    folder = Path(shutil.copytree(tiny_model_dir, tmp_path / "tuned"))
    save(export(CHATML, system="Trained"), folder)
    return folder


def have_equal_results(model: Path, against: Path, output: Path, *, chat: bool = True, **settings: str) -> bool:
    if not output.exists():
        output.mkdir()
        (output / "rows.jsonl").write_text('{"q": "who are you?", "c": ["yes", "no"], "a": 0}')
    task = {"data": "rows.jsonl", "prompt": "{{ q }}", "choices": "c", "answer": "a", "chat": chat}
    (output / "mine.yaml").write_text(json.dumps({"tasks": {"mine": task}}))
    settings |= {"model": str(model), "against": str(against), "tasks": str(output / "mine.yaml")}
    first, second = raylm.evaluate({**settings, "output": str(output)}).folders.values()
    return Path(first, "mine.jsonl").read_text() == Path(second, "mine.jsonl").read_text()


def test_the_base_is_evaluated_with_the_same_prompt(
    tiny_model_dir: Path, tuned: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert have_equal_results(tuned, tiny_model_dir, tmp_path / "default")
    assert have_equal_results(tuned, tiny_model_dir, tmp_path / "empty", system="")
    assert "different system prompt" not in caplog.text
    assert not have_equal_results(tiny_model_dir, tuned, tmp_path / "reversed")
    assert "tuned was trained with a different system prompt" in caplog.text


def test_the_base_is_evaluated_with_the_same_variables(tuned: Path, tmp_path: Path) -> None:
    base = Path(shutil.copytree(tuned, tmp_path / "base"))
    save(export(THINKING_CHATML), base)
    save(export(THINKING_CHATML, chat_template_kwargs={"enable_thinking": False}), tuned)
    assert have_equal_results(tuned, base, tmp_path / "default")
    assert not have_equal_results(base, tuned, tmp_path / "reversed")


def test_results_that_no_system_prompt_affects_are_reused(tiny_model_dir: Path, tuned: Path, tmp_path: Path) -> None:
    assert have_equal_results(tuned, tiny_model_dir, tmp_path / "evals", chat=False)
    assert have_equal_results(tuned, tiny_model_dir, tmp_path / "evals", chat=False, system="Another")


@pytest.mark.parametrize(("model_type", "warns"), [("llama", False), ("gpt_oss", True)])
def test_the_server_warns_if_vllm_ignores_the_template(model_type: str, warns: bool, tmp_path: Path) -> None:
    folder = build_tiny_model(tmp_path)
    save(export(CHATML, system="Trained"), folder)
    (folder / "config.json").write_text(json.dumps({"model_type": model_type}))
    warning = describe_template_mismatch(ModelArgs(model=str(folder)), ExportRecord(system="Trained"), "model")
    assert bool(warning) == warns


def test_the_fallback_template_is_exported_only_if_it_was_trained() -> None:
    tokenizer = export(None, system="Trained", chat_template_kwargs={"note": "unused"})
    assert tokenizer.chat_template is None
    config = load_config(TrainConfig, {"model": {"path": "base"}, "data": {"train": "rows.jsonl", "system": "Trained"}})
    tokenizer, end_tokens = prepare_export_tokenizer(config, tokenizer, uses_fallback=True)
    assert render(tokenizer, QUESTION, add_generation_prompt=True) == "Trained\n\nUser: Hi\n\nAssistant:\n"
    assert end_tokens == [tokenizer.eos_token]
