from pathlib import Path
from typing import Any

import pytest
import transformers

from raylm.config.train import TrainConfig
from raylm.errors import ConfigError, ModelError, RaylmError
from raylm.training.callbacks import Callback
from raylm.training.preflight import check_run
from tests.support.conversations import PAIRS
from tests.support.tiny_model import CHATML, build_tiny_model
from tests.trainer.support import make_config

THINKS = "{% macro thinks() %}{{ '<think>' if enable_thinking }}{% endmacro %}" + CHATML + "{{ thinks() }}"


def test_the_tokenizer_is_loaded_once(
    tiny_model_dir: Path, write_dataset: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loaded = []
    from_pretrained = transformers.AutoTokenizer.from_pretrained

    def load(*arguments: Any, **options: Any) -> Any:
        loaded.append(arguments)
        return from_pretrained(*arguments, **options)

    monkeypatch.setattr(transformers.AutoTokenizer, "from_pretrained", load)
    data = [f"data.train={write_dataset(PAIRS)}", f"data.eval={write_dataset(PAIRS[:4], 'eval.json')}"]
    resolved = check_run(make_config(tiny_model_dir, tmp_path / "run", *data, "export.enabled=true"))
    assert (resolved.tokenizer.folder, len(loaded)) == (str(tiny_model_dir), 1)


def test_learning_rates_of_unknown_parameters_are_refused(
    tiny_model_dir: Path, write_dataset: Any, tmp_path: Path
) -> None:
    settings = [f"data.train={write_dataset(PAIRS)}", "training.method=lora"]
    check_run(make_config(tiny_model_dir, tmp_path / "run", *settings, "optimizer.learning_rates={layers.1: 0.1}"))
    with pytest.raises(ConfigError, match=r"'layers\.2' matches no trainable parameter"):
        check_run(make_config(tiny_model_dir, tmp_path / "run", *settings, "optimizer.learning_rates={layers.2: 0.1}"))


def test_a_token_without_a_row_in_the_embedding_is_refused_if_the_data_can_contain_it(
    write_dataset: Any, tmp_path: Path
) -> None:
    model = build_tiny_model(tmp_path / "model")
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    assert len(tokenizer) == 287

    def check(*settings: str) -> None:
        tokenizer.save_pretrained(model)
        check_run(make_config(model, tmp_path / "run", f"data.train={write_dataset(PAIRS)}", *settings))

    tokenizer.add_special_tokens({"additional_special_tokens": ["<|image|>"], "pad_token": "<pad>"})
    check()  # Gemma 3 1B and many fine-tuned models have such tokens, which their data never contain
    with pytest.raises(ModelError, match=r"has '<pad>' with id 287, .* only 287 rows.*vocab extend"):
        check("data.allow_special_tokens=true")
    tokenizer.chat_template = tokenizer.chat_template.replace("<|im_start|>", "<|image|>")
    with pytest.raises(ModelError, match=r"'<\|image\|>'"):
        check()
    tokenizer.chat_template = tokenizer.chat_template.replace("<|image|>", "<|im_start|>")
    tokenizer.add_tokens(["foobar"])
    with pytest.raises(ModelError, match="'foobar' with id 289"):
        check()


@pytest.mark.parametrize("named", [False, True])
def test_an_unknown_variable_of_the_template_gets_a_warning(
    write_dataset: Any, tmp_path: Path, named: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """The template uses its variable only in a macro, and can be one of several templates of the tokenizer."""
    base = build_tiny_model(tmp_path / "base")
    if named:
        (base / "additional_chat_templates").mkdir()
    (base / ("additional_chat_templates/tool_use.jinja" if named else "chat_template.jinja")).write_text(THINKS)

    def check(*settings: str) -> None:
        check_run(
            make_config(base, tmp_path / "run", f"data.train={write_dataset(PAIRS)}", "export.enabled=true", *settings)
        )

    check("data.chat_template_kwargs={enable_thinking: false}")
    assert "no variable" not in caplog.text
    check("data.chat_template_kwargs={enable-thinking: false}")  # not even a valid name in the exported template
    assert caplog.text.count("no variable 'enable-thinking', so it's ignored. Did you mean enable_thinking?") == 1
    check("data.chat_template_kwargs={enable_thinking: false}", "data.template=chatml")
    assert "no variable 'enable_thinking', so it's ignored. Remove it." in caplog.text


class Refuses(Callback):
    def check(self, config: TrainConfig) -> None:
        raise ConfigError("my callback", "refuses every run.")


@pytest.mark.parametrize(
    ("settings", "where"),
    [
        ("optimizer.options.beta=0.9", "optimizer.options"),
        ("optimizer=schedulefree_adamw ema_decay=0.9", "optimizer.name"),
        ("method=lisa lisa.num_active_layers=3", "lisa.num_active_layers"),
        ("method=lora lora.modules_to_save=[nothing]", "lora.modules_to_save"),
        ("method=trainable_tokens", "{model}"),
        ("freeze=[nothing]", "training.freeze"),
        ("checkpoint.metric=eval/nothing", "checkpoint.metric"),
        ("deepspeed.config.gradient_clipping=7", "deepspeed.config"),
        ("objective.function=nothing.py:loss", "objective.function"),
        ("data.max_seq_len=257", "data.max_seq_len"),
        (f"callbacks=['{__name__}:Refuses']", "my callback"),
    ],
)
def test_each_check_runs_before_the_start(
    settings: str, where: str, tiny_model_dir: Path, write_dataset: Any, tmp_path: Path
) -> None:
    config = make_config(tiny_model_dir, tmp_path / "run", f"data.train={write_dataset(PAIRS)}", *settings.split())
    with pytest.raises(RaylmError) as caught:
        check_run(config)
    assert caught.value.where == where.format(model=tiny_model_dir)
