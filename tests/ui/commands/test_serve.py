"""When the base model is served next to a run."""

import json
import os
import shutil
from pathlib import Path

import pytest

from raylm.config.ui import UiConfig
from raylm.serving.plan import split_models
from raylm.ui.commands.serve import ChatResources, configure_server, list_pairs
from raylm.ui.commands.spec import build_spec
from tests.ui.commands.support import write_exported_run

GIB = 2**30


@pytest.mark.parametrize(
    ("has_adapter", "resources", "expected"),
    [
        (True, ChatResources(8, 0, 64 * GIB), ["4 CPUs, auto GPUs"]),
        (True, ChatResources(8, 0, 32 * GIB), []),
        (True, ChatResources(1, 0, 64 * GIB), []),
        (True, ChatResources(8, 1, 24 * GIB), ["adapter"]),
        (True, ChatResources(8, 1, 80 * GIB), ["adapter", "1 CPUs, 0.5 GPUs"]),
        (False, ChatResources(8, 1, 24 * GIB), []),
        (False, ChatResources(8, 2, 24 * GIB), ["1 CPUs, 1.0 GPUs"]),
    ],
)
def test_pairs_for_8_gib_of_weights(
    tmp_path: Path, has_adapter: bool, resources: ChatResources, expected: list[str]
) -> None:
    run = write_exported_run(tmp_path / "a", {"model.path": str(tmp_path)})
    (run / "export" / "model.safetensors").touch()
    os.truncate(run / "export" / "model.safetensors", 8 * GIB)  # a sparse file
    if has_adapter:
        (run / "adapter").mkdir()
        (run / "adapter" / "adapter_config.json").write_text("{}")
    spec = build_spec(UiConfig(folder=str(tmp_path)), "serve", "a")
    configs = [configure_server(spec, pair) for pair in list_pairs(spec, resources)]
    layouts = ["adapter" if each.adapter else f"{each.num_cpus} CPUs, {each.num_gpus} GPUs" for each in configs]
    assert layouts == expected


@pytest.mark.parametrize(("num_gpus", "num_pairs"), [(0, 1), (1, 2)])
def test_the_base_model_gets_the_runs_sampling_and_end_tokens(
    tmp_path: Path, tiny_model_dir: Path, num_gpus: int, num_pairs: int
) -> None:
    base = shutil.copytree(tiny_model_dir, tmp_path / "base")
    run = write_exported_run(tmp_path / "a", {"model.path": str(base)})
    shutil.copytree(base, run / "export", dirs_exist_ok=True)
    settings = {"temperature": 0.3, "top_p": 0.9, "eos_token_id": [7, 2]}
    (run / "export/generation_config.json").write_text(json.dumps(settings))
    (run / "adapter").mkdir()
    (run / "adapter/adapter_config.json").write_text("{}")
    spec = build_spec(UiConfig(folder=str(tmp_path)), "serve", "a")
    pairs = list_pairs(spec, ChatResources(8, num_gpus, 80 * GIB))
    bases = [split_models(configure_server(spec, pair))[-1] for pair in pairs]
    assert [each.engine["override_generation_config"] for each in bases] == [settings] * num_pairs
