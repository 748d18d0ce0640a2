"""Settings of the engine for adapters, and errors before it starts."""

import asyncio
import json
import logging
import re
import shutil
from contextlib import AsyncExitStack
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from safetensors.torch import save_file

from raylm.cli import main
from raylm.config.serving import ServeArgs
from raylm.engines.lora_support import check_vllm_lora_support
from raylm.engines.versions import has_vllm_0_36
from raylm.engines.vllm_engine import CPU_LORA_WORKER_EXTENSION
from raylm.errors import ConfigError, ModelError, ServingError
from raylm.models.files.export_record import ExportRecord
from raylm.models.lora.files import round_up_lora_rank
from raylm.serving.engine_args import build_vllm_argv
from raylm.serving.lora.checks import make_lora_options, resolve_adapters
from raylm.serving.lora.routes import serve_adapters
from tests.serving.lora.support import CountingEngine, edit_config
from tests.support.ports import free_port


def test_max_lora_rank_defaults_to_the_highest_rank_of_the_adapters(adapter_root: Path, served_model_dir: Path) -> None:
    args = ServeArgs(model=str(served_model_dir), adapters=str(adapter_root))
    assert resolve_adapters(args).settings == {"max_lora_rank": 16}
    shutil.rmtree(adapter_root / "two")
    assert resolve_adapters(args).settings["max_lora_rank"] == 8
    shutil.rmtree(adapter_root / "one")
    assert resolve_adapters(args).settings["max_lora_rank"] == 64
    assert [round_up_lora_rank(rank) for rank in (1, 2, 65, 512, 513)] == [1, 8, 128, 512, None]


def test_a_refused_adapter_is_a_warning_and_the_others_are_served(
    adapter_root: Path, served_model_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    edit_config(use_dora=True)(adapter_root / "one")
    args = ServeArgs(model=str(served_model_dir), adapters=str(adapter_root), max_lora_rank=8)
    with caplog.at_level(logging.WARNING):
        assert resolve_adapters(args).settings["max_lora_rank"] == 8
    assert "adapter one: uses DoRA" in caplog.text
    assert "adapter two: its rank 12 exceeds the server's limit of 8" in caplog.text


def test_a_later_export_of_the_single_adapter_does_not_prevent_a_restart(
    adapter_root: Path, served_model_dir: Path
) -> None:
    folder = adapter_root / "one"
    ExportRecord(step=1).write(folder)
    args = ServeArgs(model=str(served_model_dir), adapter=str(folder))
    planned = resolve_adapters(args).accepted

    async def start() -> None:
        models = SimpleNamespace(base_model_paths=[SimpleNamespace(name="m")])
        async with AsyncExitStack() as stack:
            await serve_adapters(models, None, args, stack, planned)

    edit_config(use_dora=True)(folder)  # refused before it reaches an engine
    with pytest.raises(ServingError, match="did not start"):
        asyncio.run(start())
    ExportRecord(step=2).write(folder)
    asyncio.run(start())


def test_serving_an_adapter_leaves_the_base_folder_unchanged(adapter_root: Path, served_model_dir: Path) -> None:
    args = ServeArgs(model=str(served_model_dir), adapter=str(adapter_root / "one"))
    files = set(served_model_dir.iterdir())
    engine = CountingEngine()

    async def start() -> None:
        models = SimpleNamespace(base_model_paths=[SimpleNamespace(name="m")])
        async with AsyncExitStack() as stack:
            await serve_adapters(models, engine, args, stack, {})
            assert set(served_model_dir.iterdir()) == files

    asyncio.run(start())
    assert len(engine.loads) == 1


def test_the_engine_gets_max_lora_rank_and_max_loras(served_model_dir: Path) -> None:
    args = ServeArgs(model="/m", adapters="/a", max_loras=3, max_lora_rank=12)
    settings = {"enable_lora": True, "max_loras": 3, "max_cpu_loras": 3, "max_lora_rank": 16}
    assert make_lora_options(args, on_cpu=False) == settings
    assert make_lora_options(args, on_cpu=True) == {**settings, "worker_extension_cls": CPU_LORA_WORKER_EXTENSION}
    words = build_vllm_argv(args, "/m", on_cpu=False, native_bf16=False)
    assert words[words.index("--enable-lora") :][:7] == [
        *("--enable-lora", "--max-loras", "3", "--max-cpu-loras", "3", "--max-lora-rank", "16")
    ]
    assert make_lora_options(ServeArgs(model="/m", adapter="/a", max_lora_rank=8), on_cpu=False)["max_loras"] == 2
    assert make_lora_options(ServeArgs(model="/m"), on_cpu=True) == {}


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"adapters": "/absent/root"}, "adapters /absent/root: cannot be read"),
        ({"adapters": "https://h/x"}, "read from folders and object storage"),
        ({"adapter": "hf://h/x"}, "read from folders and object storage"),
        ({"adapter": "/absent/adapter"}, "/absent/adapter: is missing adapter_config.json or"),
        ({"adapter": "/absent/not a name"}, "may contain only letters, digits"),
        ({"adapter": "/a", "engine": {"enable_lora": True}}, "engine.enable_lora: can't be combined with adapter"),
        (
            {"adapter": "/a", "engine": {"worker_extension_cls": "x"}},
            "engine.worker_extension_cls: can't be combined with adapter",
        ),
        (
            {"adapter": "/a", "engine": {"lora_modules": ["x=/y"]}},
            "engine.lora_modules: can't be combined with adapter",
        ),
    ],
)
def test_a_wrong_setting_is_named_before_anything_starts(
    served_model_dir: Path, settings: dict[str, Any], message: str
) -> None:
    with pytest.raises((ModelError, ServingError, ConfigError), match=message):
        resolve_adapters(ServeArgs(model=str(served_model_dir), **settings))


@pytest.mark.parametrize("command", [("serve",), ("chat", "backend=vllm"), ("generate", "hello", "backend=vllm")])
def test_the_commands_refuse_a_wrong_adapter_before_anything_starts(
    served_model_dir: Path,
    two_versions: Path,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    command: tuple[str, ...],
) -> None:
    folder = shutil.copytree(two_versions / "v1", tmp_path / "polite")
    edit_config(use_dora=True)(folder)
    port = [f"port={free_port()}"] if command[0] == "serve" else []
    assert main([command[0], str(served_model_dir), *command[1:], *port, "--adapter", str(folder)]) == 2
    assert capsys.readouterr().err.startswith(f"error: {folder}: uses DoRA, which vLLM does not serve. Merge it")


def test_a_base_for_whose_class_vllm_has_no_lora_is_refused(adapter_root: Path, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "gpt2", "architectures": ["GPT2LMHeadModel"]}))
    save_file({}, tmp_path / "model.safetensors")
    given = {"model": str(tmp_path), "adapter": str(adapter_root / "one")}
    with pytest.raises(
        ModelError, match=r"cannot use an adapter with a GPT2LMHeadModel\. Merge it \(raylm adapter merge"
    ):
        resolve_adapters(ServeArgs.model_validate(given))
    resolve_adapters(ServeArgs.model_validate({**given, "engine": {"model_impl": "transformers"}}))


def test_a_base_whose_adapters_vllm_0_36_applies_only_in_part_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "phi3", "architectures": ["Phi3ForCausalLM"]}))
    monkeypatch.setattr("raylm.engines.versions.version", lambda _: "0.32.0")
    check_vllm_lora_support(str(tmp_path), {})
    monkeypatch.setattr("raylm.engines.versions.version", lambda _: "0.36.0")
    with pytest.raises(ModelError, match="would ignore an adapter's attention weights in a Phi3ForCausalLM"):
        check_vllm_lora_support(str(tmp_path), {"model_impl": "transformers"})


@pytest.mark.needs_vllm
def test_the_classes_without_lora_are_those_of_vllm() -> None:
    """Reads the source, because the import of these classes takes half a minute."""
    from raylm.engines.lora_support import _WITHOUT_LORA

    spec = find_spec("vllm")
    assert spec is not None
    assert spec.origin is not None
    folder = Path(spec.origin).parent / "model_executor" / "models"
    rows = re.findall(r'"(\w+)":\s*\(\s*"([\w.]+)"', (folder / "registry.py").read_text())
    modules = {module for name, module in rows if name.startswith(_WITHOUT_LORA)}
    dropped = {"Dbrx"} if has_vllm_0_36() else set()
    assert len(modules) >= len(set(_WITHOUT_LORA) - dropped)
    if has_vllm_0_36():  # it has moved some to its generic backend, where raylm still refuses adapters
        modules.remove("transformers")
    assert [name for name in sorted(modules) if "SupportsLoRA" in (folder / f"{name}.py").read_text()] == []


def test_adapter_excludes_adapters() -> None:
    with pytest.raises(ValueError, match="adapter can't be combined with adapters"):
        ServeArgs(model="m", adapter="/a", adapters="/b")
