"""Hub models load from the cache without a network, and a cached commit needs no request."""

import json
import logging
import re
import shutil
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from huggingface_hub import HfApi, snapshot_download
from PIL import Image

import raylm
from raylm.cluster.placement import Node
from raylm.config.inference import InferenceConfig
from raylm.config.load import load_config
from raylm.config.search_space import DimensionConfig
from raylm.config.serving import ServeConfig
from raylm.config.shared import ModelConfig
from raylm.config.train import TrainConfig
from raylm.engines.speculative import fetch_draft, make_speculative_config
from raylm.errors import ModelError
from raylm.inference.checks import check_engine
from raylm.models.files.hub_snapshot import resolve_commit
from raylm.models.files.opened import open_model
from raylm.models.files.weight_files import resolve_engine_folder
from raylm.models.load import build_meta_model, load_as_stored, load_model_config
from raylm.serving.plan import plan_server
from raylm.serving.server import make_curl_command
from raylm.storage import hub_client
from raylm.training.resolve import resolve
from raylm.tuning.space import find_active_dimension
from tests.support.fake_hub import FakeHub
from tests.support.small_updates import LORA, train_and_export

MODEL = "org/rows"
INDEX = json.dumps({"weight_map": {"a": "a.safetensors", "b": "b.safetensors"}}).encode()
SETTINGS = {"config.json": b"{}", "tokenizer.json": b"[]", "LICENSE": b"free", "model.safetensors.index.json": INDEX}
SHARDS = {"a.safetensors": b"a", "b.safetensors": b"b"}


@pytest.fixture
def files(tiny_model_dir: Path) -> dict[str, bytes]:
    return {"LICENSE": b"free", **{file.name: file.read_bytes() for file in tiny_model_dir.iterdir()}}


def silence(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub_client, "HUB_TIMEOUT_S", 0.2)
    hub_client.log_once.cache_clear()
    hub.is_silent = True
    hub.requests.clear()


def list_names(folder: str) -> set[str]:
    return {file.name for file in Path(folder).iterdir()}


@pytest.mark.integration
def test_commands_ask_a_silent_hub_once_and_store_no_cache_path(
    hub: FakeHub, files: dict[str, bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = hub.commit(files)
    snapshot_download(MODEL)
    silence(hub, monkeypatch)
    run = train_and_export(Path(MODEL), tmp_path / "run", *LORA, "training.max_steps=1")
    raylm.merge_adapter(run / "adapter", tmp_path / "merged")
    settings = {"model": str(run / "adapter"), "prompts": ["hi"], "output": str(tmp_path / "out.jsonl")}
    raylm.generate(settings, backend="transformers", max_tokens=2)
    plan = plan_server(ServeConfig(model=MODEL, adapter=str(run / "adapter")), [Node({"CPU": 4})])
    assert hub.requests.total() <= 1
    assert plan.models[0].args.engine["revision"] == commit
    adapter = json.loads((run / "adapter/adapter_config.json").read_text())
    assert (adapter["base_model_name_or_path"], adapter["revision"]) == (MODEL, commit)
    assert (run / "export/LICENSE").is_file()
    assert [file for file in tmp_path.rglob("*") if file.is_file() and b"models--" in file.read_bytes()] == []


def test_a_dropped_connection_stops_a_run_and_does_not_change_the_retry(hub: FakeHub, tmp_path: Path) -> None:
    commit = hub.commit(SETTINGS | SHARDS | {"config.json": b'{"hidden_size": 1024}'})
    data = tmp_path / "rows.jsonl"
    data.write_text('{"text": "hello"}')
    config = load_config(TrainConfig, {"model": MODEL, "data": str(data), "output": str(tmp_path / "run")})
    hub.num_drops = 1
    with pytest.raises(ModelError, match=f"`hf download {MODEL}`"):
        resolve(config)
    resolved = resolve(config).config
    assert resolved.model.revision == commit
    assert resolved.optimizer.learning_rate == pytest.approx(8e-4)
    assert list_names(open_model(MODEL).fetch()) == {*SETTINGS}


def test_a_dropped_connection_does_not_turn_captions_into_text(
    hub: FakeHub, vision_model_dir: Path, tiny_model_dir: Path, tmp_path: Path
) -> None:
    hub.commit({file.name: file.read_bytes() for file in vision_model_dir.iterdir()})
    data = tmp_path / "captions"
    data.mkdir()
    Image.new("RGB", (8, 8)).save(data / "0.png")
    (data / "0.txt").write_text("a black square")
    settings = {"data": str(data), "output": str(tmp_path / "run")}
    hub.num_drops = 1
    with pytest.raises(ModelError, match=MODEL):
        resolve(load_config(TrainConfig, MODEL, settings))
    by_id, by_folder, text_only = (
        resolve(load_config(TrainConfig, model, settings)).train_files
        for model in (MODEL, str(vision_model_dir), str(tiny_model_dir))
    )
    assert by_id == by_folder != text_only


def test_a_dropped_connection_does_not_move_a_sweep_s_rates(hub: FakeHub) -> None:
    commit = hub.commit(SETTINGS | {"config.json": b'{"hidden_size": 1024}'})
    values = {"model.path": MODEL, "model.revision": commit, "optimizer.name": "adamw", "training.method": "lora"}
    suggest = partial(find_active_dimension, [DimensionConfig(suggested=True)])
    hub.num_drops = 1
    with pytest.raises(ModelError, match=MODEL):
        suggest(values)
    assert suggest(values) != suggest({**values, "model.path": None})


def test_a_driver_needs_only_the_small_files_of_its_own_commit(
    hub: FakeHub, served_model_dir: Path, two_versions: Path
) -> None:
    copies = dict.fromkeys(["pytorch_model.bin", "original/consolidated.pth", "onnx/model.onnx"], b"weights")
    commit = hub.commit({file.name: file.read_bytes() for file in served_model_dir.iterdir()} | copies)
    guide = (Path(__file__).parents[3] / "docs/troubleshooting.md").read_text()
    folder = snapshot_download(MODEL, revision=commit, allow_patterns=re.findall(r"--include '(.+?)'", guide))
    assert not any(Path(folder, name).exists() for name in ("model.safetensors", *copies))
    hub.requests.clear()
    for extra in ({"adapter": str(two_versions / "v1")}, {"speculation": {"method": "ngram"}}):
        settings = {"model": MODEL, "dtype": "float32", **extra}
        plan = plan_server(load_config(ServeConfig, settings, {"engine.revision": commit}), [Node({"CPU": 4})])
        assert f"--model {MODEL} " in plan.summarize()["models"][0]["vllm"]
        assert "chat/completions" in make_curl_command(plan.models[0].args, None, "http://host", "rows")
        config = load_config(InferenceConfig, settings, {"revision": commit, "backend": "vllm"})
        check_engine(config, generates=True, is_here=False)
    assert not hub.requests


def test_a_cached_draft_head_needs_no_tokenizer_and_no_login(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    hub.commit({"config.json": b"{}", "model.safetensors": b"head", "LICENSE": b"free"})
    folder = snapshot_download(MODEL, ignore_patterns="LICENSE")
    monkeypatch.setenv("HF_TOKEN", "hf_other")
    assert resolve_engine_folder(MODEL, {}, is_draft=True) == folder


@pytest.mark.parametrize("copy", ["consolidated.safetensors", "other.safetensors"])
def test_only_what_is_needed_is_downloaded_and_only_once(hub: FakeHub, copy: str) -> None:
    copies = dict.fromkeys([copy, "pytorch_model.bin", "original/config.json"], b"copy")
    commit = hub.commit(SETTINGS | SHARDS | copies)
    assert list_names(open_model(MODEL).fetch()) == {*SETTINGS}
    folder = str(open_model(MODEL, commit).fetch(weights=True))
    assert list_names(folder) == {*SETTINGS, *SHARDS}
    newer = hub.commit(SETTINGS)
    hub.requests.clear()
    assert resolve_engine_folder(MODEL, {"revision": commit}) == (MODEL if copy.startswith("consolidated") else folder)
    assert resolve_engine_folder(MODEL, {"distributed_executor_backend": "ray"}) == MODEL
    assert not hub.requests
    assert resolve_commit(MODEL) == newer


def test_a_new_commit_keeps_unchanged_weights_and_downloads_no_others(hub: FakeHub) -> None:
    hub.commit(SETTINGS | SHARDS)
    open_model(MODEL).fetch(weights=True)
    hub.commit(SETTINGS | SHARDS | {"b.safetensors": b"new"})
    assert list_names(open_model(MODEL, resolve_commit(MODEL)).fetch()) == {*SETTINGS, "a.safetensors"}


def test_an_engine_gets_the_latest_draft(hub: FakeHub) -> None:
    for _ in range(2):
        commit = hub.commit(SETTINGS | SHARDS)
        assert Path(resolve_engine_folder(MODEL, {}, is_draft=True)).name == commit


def test_whoever_can_read_a_model_can_read_its_listing(hub: FakeHub) -> None:
    commit = hub.commit(SETTINGS)
    folder = open_model(MODEL).fetch()
    assert (folder.parents[1] / f"trees/{commit}.json").stat().st_mode == (folder / "config.json").stat().st_mode


@pytest.mark.parametrize("kind", ["revision", "tree", "resolve", "cdn"])
def test_a_rate_limit_is_waited_out_and_shows_no_signature(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    waits_s: list[float] = []

    def wait(seconds: float) -> None:
        waits_s.append(seconds)
        hub.failures = {}

    class LastingFailures(dict[str, int]):
        pop = dict.get  # type: ignore[assignment]

    monkeypatch.setattr("huggingface_hub.utils._http.time", SimpleNamespace(sleep=wait))
    monkeypatch.setattr(logging.getLogger("huggingface_hub"), "handlers", [caplog.handler])
    hub.commit(SETTINGS | SHARDS)
    hub.failures = LastingFailures({kind: 429})
    with caplog.at_level(logging.WARNING, "huggingface_hub"):
        assert list_names(open_model(MODEL).fetch(weights=True)) == {*SETTINGS, *SHARDS}
    assert waits_s == [201]
    assert "429" in caplog.text
    assert "signature" not in caplog.text


def test_a_cached_model_does_not_wait_for_a_rate_limit(hub: FakeHub) -> None:
    commit = hub.commit(SETTINGS | SHARDS)
    open_model(MODEL).fetch(weights=True)
    hub.requests.clear()
    hub.failures["revision"] = 429
    assert resolve_commit(MODEL) == commit
    assert hub.requests == {"revision": 1}


def test_the_library_finds_the_commit_that_raylm_resolved(hub: FakeHub) -> None:
    for _ in range(2):
        commit = hub.commit(SETTINGS)
        assert resolve_commit(MODEL) == commit
        assert HfApi().resolve_revision(MODEL, local_files_only=True).resolved == commit


def test_a_gated_model_says_where_to_ask(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    hub.commit(SETTINGS)
    hub.is_gated = True
    with pytest.raises(ModelError, match=r"gated\. Ask for access at https://huggingface\.co/org/rows\.$"):
        load_model_config(ModelConfig(path=MODEL))
    monkeypatch.setenv("HF_TOKEN", "hf_other")
    with pytest.raises(ModelError, match=r"Ask for access at \S+, then run `hf auth login`"):
        load_model_config(ModelConfig(path=MODEL))


@pytest.mark.parametrize(
    "missing", ["modules.json", "1_Pooling/config.json", "preprocessor_config.json", "raylm_export.json"]
)
def test_settings_that_fail_to_download_are_not_replaced_by_defaults(hub: FakeHub, missing: str) -> None:
    hub.commit(SETTINGS | SHARDS | {missing: b"settings"})
    snapshot_download(MODEL, ignore_patterns=missing)
    hub.is_cdn_down = True
    with pytest.raises(ModelError):
        open_model(MODEL).fetch(weights=True)


@pytest.mark.parametrize("has_listing", [True, False])
@pytest.mark.parametrize("missing", ["b.safetensors", "tokenizer.json", "config.json"])
def test_a_partial_snapshot_gets_the_download_command_until_the_hub_is_back(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch, missing: str, has_listing: bool
) -> None:
    hub.commit(SETTINGS | SHARDS | {"tokenizer_config.json": b"{}"})
    folder = Path(snapshot_download(MODEL, ignore_patterns=missing))
    if not has_listing:
        shutil.rmtree(folder.parents[1] / "trees")
    with monkeypatch.context() as patch:
        silence(hub, patch)
        with pytest.raises(ModelError, match=f"`hf download {MODEL}`"):
            open_model(MODEL).fetch(weights=missing in SHARDS)
    hub.is_silent = False
    assert missing in list_names(open_model(MODEL).fetch(weights=missing in SHARDS))


def test_a_process_waits_for_a_silent_hub_once(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    commit = hub.commit(SETTINGS | SHARDS)
    folder = snapshot_download(MODEL, ignore_patterns="LICENSE")  # as Transformers leaves it
    with monkeypatch.context() as patch, caplog.at_level(logging.INFO, hub_client.__name__):
        silence(hub, patch)
        for _ in range(3):
            assert resolve_commit(MODEL) == commit
            assert str(open_model(MODEL, commit).fetch(weights=True)) == folder
    assert hub.requests.total() <= 1
    assert [record.name for record in caplog.records].count(hub_client.__name__) == 1
    hub.is_silent = False
    monkeypatch.setattr(hub_client, "_OUTAGE_S", 0)
    assert "LICENSE" in list_names(open_model(MODEL, commit).fetch(weights=True))


def test_misspelled_forbidden_and_private_models_say_why(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    hub.commit(SETTINGS)
    with pytest.raises(ModelError, match=r"org/typo: .*404.*ORG/NAME"):
        load_model_config(ModelConfig(path="org/typo"))
    hub.failures["resolve"] = 403
    with pytest.raises(ModelError, match=r"403.*HF_TOKEN"):
        load_model_config(ModelConfig(path=MODEL))
    monkeypatch.setenv("HF_TOKEN", "hf_other")
    with pytest.raises(ModelError, match=r"401.*HF_TOKEN.*before `ray start`"):
        load_model_config(ModelConfig(path=MODEL))


def test_a_node_that_lacks_the_mirror_is_told_where_to_set_it(hub: FakeHub) -> None:
    hub.num_drops = 100
    with pytest.raises(ModelError, match=r"HF_ENDPOINT.*before `ray start`"):
        load_model_config(ModelConfig(path=MODEL))


def test_only_a_draft_may_be_a_pickle(hub: FakeHub, files: dict[str, bytes], tiny_model_dir: Path) -> None:
    hub.commit({"config.json": files["config.json"], "pytorch_model.bin": b"pickle"})
    with pytest.raises(ModelError, match="pickle"):
        resolve_engine_folder(MODEL, {})
    draft = fetch_draft(raylm.SpeculationConfig(method="eagle", model=MODEL), {"revision": "the target's"})
    assert draft is not None
    settings = make_speculative_config(draft, str(tiny_model_dir), use_gpu=True)
    assert "pytorch_model.bin" in list_names(settings["model"])


def test_a_model_s_code_comes_from_its_snapshot(
    hub: FakeHub, files: dict[str, bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path))
    monkeypatch.syspath_prepend(tmp_path)
    classes = {"AutoConfig": "own.OwnConfig", "AutoModelForCausalLM": "own.OwnModel"}
    settings = {**json.loads(files["config.json"]), "model_type": "own", "auto_map": classes}
    code = b"""from transformers import LlamaConfig, LlamaForCausalLM
class OwnConfig(LlamaConfig): model_type = "own"
class OwnModel(LlamaForCausalLM): config_class = OwnConfig
"""
    commit = hub.commit({**files, "config.json": json.dumps(settings).encode(), "own.py": code})
    open_model(MODEL, commit).fetch(weights=True)
    hub.requests.clear()
    config = ModelConfig(path=MODEL, revision=commit, trust_remote_code=True)
    for model in (build_meta_model(config), load_as_stored(config)):
        assert (type(model).__name__, model.name_or_path, model.config.name_or_path) == ("OwnModel", MODEL, MODEL)
    assert not hub.requests
