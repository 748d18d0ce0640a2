"""`trust_remote_code` permits a model's code without preferring it, and that code's failures are ModelErrors."""

import errno
import json
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import raylm
from raylm.config.shared import ModelConfig
from raylm.config.train import TrainConfig
from raylm.engines.defaults import prepare_engine
from raylm.errors import ModelError
from raylm.exporting.save import export_model
from raylm.models.load import build_meta_model, load_as_stored
from raylm.models.remote_code import explain_code_failure
from raylm.models.tokenizer import load_processor, load_tokenizer
from raylm.objectives.load import freeze_model, load_checked
from raylm.objectives.roles import make_policy_use
from tests.support.in_process import train
from tests.trainer.support import make_config

BROKEN = "from transformers.utils import removed_long_ago"
WORKING = """
from transformers import LlamaConfig, LlamaForCausalLM

class OwnConfig(LlamaConfig):
    pass

class OwnModel(LlamaForCausalLM):
    config_class = OwnConfig
"""
AFTER_INIT = WORKING + "    def post_init(self):\n        super().post_init()\n        "
FAILURES = {
    "import": BROKEN,
    "constructor": AFTER_INIT + "self.config.rope_scaling['type']",
    "cannot_generate": WORKING + "    can_generate = classmethod(lambda cls: False)",
    "forward": AFTER_INIT + "self.model.norm.forward = lambda hidden: hidden.seen_tokens",
}


@pytest.fixture
def model(tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A built-in architecture that comes with outdated code."""
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "modules"))
    monkeypatch.syspath_prepend(tmp_path / "modules")
    folder = shutil.copytree(tiny_model_dir, tmp_path / "model")
    update(folder / "config.json", auto_map={"AutoConfig": "own.OwnConfig", "AutoModelForCausalLM": "own.OwnModel"})
    (folder / "own.py").write_text(BROKEN)
    return folder


def update(file: Path, **settings: Any) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | settings))


def require_code(model: Path, code: str) -> None:
    update(model / "config.json", architectures=["OwnModel"])
    (model / "own.py").write_text(code)


def make_run(model: Path, *overrides: str) -> TrainConfig:
    data = model.parent / "rows.jsonl"
    data.write_text("\n".join(json.dumps({"text": f"row {number}"}) for number in range(4)))
    settings = ["model.trust_remote_code=true", "training.max_steps=1", f"data.train={data}"]
    return make_config(model, model.parent / "run", *settings, *overrides)


def chat(model: Path) -> str:
    return raylm.chat(model, "hello", max_tokens=3, temperature=0, trust_remote_code=True)


@pytest.mark.integration
def test_built_in_classes_win(model: Path, tiny_model_dir: Path, tmp_path: Path) -> None:
    assert chat(model) == chat(tiny_model_dir)
    load_processor(str(model), trust_remote_code=True)
    train(make_run(model))
    assert raylm.export(tmp_path / "run").step == 1  # without asking for a permission that the run never used


def test_an_export_names_no_code_that_it_lacks(model: Path, tmp_path: Path) -> None:
    update(model / "tokenizer_config.json", auto_map={"AutoTokenizer": ["own.Own", None]})
    network = load_as_stored(ModelConfig(path=str(model), trust_remote_code=True))
    export_model(network, load_tokenizer(str(model)), tmp_path / "export", dtype=torch.float32, end_tokens=())
    for auto_class in (AutoModelForCausalLM, AutoTokenizer):
        loaded = auto_class.from_pretrained(tmp_path / "export", trust_remote_code=True)
        assert type(loaded).__module__.startswith("transformers.")


def test_a_publishers_capitalization_gets_the_built_in_class(model: Path) -> None:
    update(model / "config.json", model_type="phimoe", architectures=["PhiMoEForCausalLM"])
    assert type(build_meta_model(ModelConfig(path=str(model), trust_remote_code=True))).__name__ == "PhimoeForCausalLM"


def test_an_unknown_architecture_gets_its_own_class(model: Path) -> None:
    require_code(model, WORKING)
    config = ModelConfig(path=str(model), trust_remote_code=True)
    assert {type(load(config)).__name__ for load in (build_meta_model, load_as_stored)} == {"OwnModel"}


def test_vllm_gets_the_flag_only_if_something_needs_it(model: Path, tiny_model_dir: Path) -> None:
    def is_trusted(folder: Path, **engine: Any) -> bool:
        engine = {"trust_remote_code": True, **engine}
        return (engine | prepare_engine(str(folder), engine, use_gpu=False))["trust_remote_code"]

    assert not is_trusted(model)
    update(model / "config.json", model_type="nomic_bert", architectures=["NomicBertModel"])
    assert is_trusted(model)
    update(model / "config.json", model_type="unknown", architectures=["LlamaForCausalLM"])
    assert is_trusted(model)
    assert is_trusted(tiny_model_dir, tokenizer=str(model))
    assert is_trusted(tiny_model_dir, speculative_config={"model": str(model)})
    assert is_trusted(tiny_model_dir, speculative_config=json.dumps({"model": str(model)}))
    assert not is_trusted(model, trust_remote_code=False)


@pytest.mark.parametrize("failure", FAILURES)
def test_a_failure_in_a_models_code_names_the_converter(model: Path, failure: str) -> None:
    require_code(model, FAILURES[failure])
    use = make_policy_use(make_run(model))
    load = partial(load_checked, use, torch.device("cpu"), "fp32", partial(freeze_model, precision="fp32"))
    for command in (partial(chat, model), load):
        with pytest.raises(ModelError, match="convert_legacy_model") as caught:
            command()
        assert caught.value.where == str(model)


def test_a_failure_in_a_tokenizers_code_names_the_converter(model: Path) -> None:
    update(model / "config.json", auto_map={})
    update(model / "tokenizer_config.json", tokenizer_class="Own", auto_map={"AutoTokenizer": ["own.Own", None]})
    for load in (load_tokenizer, load_processor):
        with pytest.raises(ModelError, match="convert_legacy_model"):
            load(str(model), trust_remote_code=True)


def test_token_ids_beyond_the_embedding_name_the_converter(model: Path) -> None:
    require_code(model, WORKING)
    update(model / "config.json", vocab_size=16)
    with pytest.raises(ModelError, match=r"embedding.*convert_legacy_model"):
        train(make_run(model))


@pytest.mark.integration
def test_code_that_only_knows_eager_attention_trains_and_exports(model: Path, tmp_path: Path) -> None:
    require_code(model, AFTER_INIT + "{'eager': 0, 'sdpa': 1}[self.config._attn_implementation]")
    with pytest.raises(ModelError, match=r"attention=eager"):
        train(make_run(model))
    train(make_run(model, "model.attention=eager", "export.enabled=true"))
    assert (tmp_path / "run/export/own.py").is_file()
    exported = AutoModelForCausalLM.from_pretrained(tmp_path / "run/export", trust_remote_code=True)
    assert type(exported).__name__ == "OwnModel"


@pytest.mark.parametrize(
    ("error", "runs_own_code"),
    [(KeyError("type"), False), (torch.OutOfMemoryError(), True), (OSError(errno.ENOSPC, "full"), True)],
)
def test_other_failures_are_not_blamed_on_the_model(error: Exception, runs_own_code: bool) -> None:
    with pytest.raises(type(error)), explain_code_failure("model", runs_own_code):
        raise error
