"""Chat runs a GGUF file with llama.cpp, and every other command refuses it."""

import io
import sys
from pathlib import Path

import pytest

import raylm
from raylm.cli import main
from raylm.errors import ConfigError, ModelError
from raylm.exporting.gguf_writer import write_gguf
from raylm.runs.resolve import resolve_model


@pytest.fixture
def damaged(tmp_path: Path) -> Path:
    file = tmp_path / "a.gguf"
    file.write_bytes(b"GGUF")
    return file


def test_a_chat_in_the_terminal_and_in_python(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("xllamacpp", reason="run `make setup-dev` to install xllamacpp")
    file = tmp_path / "tiny.gguf"
    write_gguf(tiny_model_dir, file, "f32")
    reply = raylm.chat(file, "hello", max_tokens=8, temperature=0)
    monkeypatch.setattr("sys.stdin", io.StringIO("hello\n/quit\n"))
    assert main(["chat", str(file), "max_tokens=8", "temperature=0"]) == 0
    assert f"> {reply}\n> " in capsys.readouterr().out


def test_without_llama_cpp_the_error_names_the_extra(damaged: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "xllamacpp", None)
    with pytest.raises(ModelError, match=r"\[llamacpp\]"):
        raylm.chat(damaged, "hello")


def test_a_damaged_or_missing_file_is_refused(damaged: Path) -> None:
    for file in (damaged, damaged.with_stem("missing")):
        with pytest.raises(ModelError) as refused:
            raylm.chat(file, "hello")
        assert refused.value.where == str(file)


@pytest.mark.parametrize(("name", "value"), [("backend", "transformers"), ("backend", "vllm"), ("adapter", "mine")])
def test_settings_for_other_backends_are_refused(name: str, value: str, damaged: Path) -> None:
    with pytest.raises(ConfigError) as refused:
        raylm.chat({"model": str(damaged), name: value}, "hello")
    assert refused.value.where == name


@pytest.mark.parametrize(
    "line",
    [
        "train model=a.gguf data=rows.jsonl",
        "train model=tiny data=rows.jsonl objective.name=distill objective.teacher=a.gguf",
        "train model=tiny data=rows.jsonl objective.name=grpo rollout.rewards=a.gguf",
        "train model=tiny data=rows.jsonl training.method=lora lora.adapter=a.gguf",
        "plan model=a.gguf data=rows.jsonl",
        "sweep model=a.gguf data=rows.jsonl data.eval=rows.jsonl space.learning_rate=suggested budget.trials=2",
        "data preview model=a.gguf data=rows.jsonl",
        "serve a.gguf",
        "serve tiny speculation.method=draft_model speculation.model=a.gguf",
        "chat tiny adapter=a.gguf",
        "generate a.gguf data=rows.jsonl output=out.jsonl",
        "score a.gguf data=rows.jsonl output=out.jsonl",
        "evaluate a.gguf data=rows.jsonl",
        "evaluate tiny --against a.gguf data=rows.jsonl",
        "export a.gguf --gguf b.gguf",
        "vocab extend a.gguf --tokens [new] --output out",
    ],
)
def test_everything_else_names_the_export(
    line: str, damaged: Path, tiny_model_dir: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(damaged.parent)
    Path("tiny").symlink_to(tiny_model_dir)
    Path("rows.jsonl").write_text('{"prompt": "a", "completion": "b"}')
    assert main(line.split()) == 2
    assert "RUN/export" in capsys.readouterr().err
    assert {path.name for path in Path().iterdir()} == {"a.gguf", "rows.jsonl", "tiny"}


def test_a_folder_may_have_the_suffix(tiny_model_dir: Path, tmp_path: Path) -> None:
    folder = tmp_path / "tiny.gguf"
    folder.symlink_to(tiny_model_dir)
    assert resolve_model(str(folder)).weights == str(folder)
