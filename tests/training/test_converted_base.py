"""A run on an FP8 or MXFP4 model uses its bf16 form, and names the original."""

from collections.abc import Callable
from pathlib import Path

import pytest

from raylm.config.shared import ModelConfig
from raylm.config.train import TrainConfig
from raylm.exporting.merge import run_merge
from raylm.models.files.folder import read_json
from raylm.models.files.weight_files import resolve_weights_folder
from raylm.storage.files import get_user_cache
from raylm.trainer.model_files import fetch_models
from raylm.training.planning.estimator import build_meta_module
from raylm.training.resolve import resolve, resolve_with_tokenizer
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.published_models import compare_with_base
from tests.support.ranks import Ranks
from tests.trainer.support import CPU, Rows, make_config, run_in_process

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("name", ["gpt_oss", "qwen3_moe_fp8"])
def test_checks_convert_nothing_and_exports_have_the_converted_form(
    name: str,
    published: Callable[[str], Path],
    write_dataset: WriteDataset,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    base = published(name)
    run = tmp_path / "run"
    settings = ("training.method=lora", "training.max_steps=1", "export.enabled=true", "export.dtype=bf16")
    config = make_config(base, run, *settings, f"data.train={write_dataset(PAIRS)}")
    resolve_with_tokenizer(resolve(config))
    module, _ = build_meta_module(config, "bf16")
    assert {weight.itemsize for weight in module.parameters() if weight.ndim == 3} == {2}
    assert not get_user_cache().exists()
    run_in_process(config, Rows())
    assert read_json(run / "adapter/adapter_config.json")["base_model_name_or_path"] == str(base)
    run_merge(run / "adapter", tmp_path / "merged", None, "bf16")
    converted = Path(resolve_weights_folder(ModelConfig(path=str(base))))
    for export in (run / "export", tmp_path / "merged"):
        assert compare_with_base(converted, export, trained=r"self_attn\.\w_proj\.weight") == {}
        assert "quantization_config" not in read_json(export / "config.json")
    assert converted.name not in (run / "export/README.md").read_text()


def convert_on_own_node(rank: int, world_size: int, config: TrainConfig, nodes: Path) -> int:
    """Returns the number of converted models on all nodes at the moment when this rank continues."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setenv("HF_HOME", str(nodes / str(rank)))
        fetch_models(config, CPU, world_size)
    return len(list(nodes.glob("*/raylm-*/models/[!.]*/config.json")))


def test_a_node_that_has_the_models_waits_for_one_that_converts_them(
    pool: Ranks, published: Callable[[str], Path], tmp_path: Path
) -> None:
    teacher = ("objective.name=distill", f"objective.teacher={published('deepseek_v3')}")
    config = make_config(published("gpt_oss"), tmp_path / "run", *teacher)
    assert convert_on_own_node(0, 1, config, tmp_path) == 2
    assert pool.run(2, convert_on_own_node, config, tmp_path) == [4, 4]
