"""What a plan derives from the config. test_checks.py has its errors, and test_models.py its lists of models."""

import shutil
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import save_file

from raylm.errors import RaylmError, ServingError
from raylm.serving import build_app
from tests.serving.in_process import make_plan
from tests.support.fake_hub import FakeHub


@pytest.mark.parametrize(
    ("limits", "key_limit", "has_gateway"),
    [
        ({"max_concurrent": 9}, "", True),
        ({"requests_per_minute": 9}, "", True),
        ({"tokens_per_minute": 9}, "", True),
        ({}, "tokens_per_minute: 9", True),
        ({"request_timeout_s": 9}, "", False),
    ],
)
def test_limits_that_replicas_would_multiply_get_a_gateway(
    limits: dict[str, int], key_limit: str, has_gateway: bool, tmp_path: Path
) -> None:
    keys = tmp_path / "keys.yaml"
    keys.write_text(f"- name: alice\n  key: al1ce\n  {key_limit}")
    plan = make_plan({"model": "m", "num_replicas": [1, 2], "limits": limits, "api_key_file": str(keys)})
    assert plan.has_gateway == has_gateway


def test_a_public_host_needs_a_key_or_an_explicit_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("VLLM_API_KEY", raising=False)
    public = {"model": "m", "host": "0.0.0.0"}
    with pytest.raises(ServingError, match=r"^host 0\.0\.0\.0: .*api_key_file=FILE.*api_key_file=none"):
        make_plan(public)
    assert not make_plan({**public, "api_key_file": "none"}).admission.keys
    monkeypatch.setenv("VLLM_API_KEY", "s3cret")
    assert make_plan(public).admission.keys


def test_a_serve_config_on_a_public_host_needs_a_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("VLLM_API_KEY", raising=False)
    monkeypatch.setattr("raylm.serving.application.find_host", lambda: "0.0.0.0")
    with pytest.raises(ServingError, match="has no API key"):
        build_app({"model": "m"})
    build_app({"model": "m", "api_key_file": "none"})


@pytest.mark.parametrize(
    ("settings", "where"),
    [
        ({"tls_cert_file": "/absent", "tls_key_file": "/absent"}, "tls_cert_file /absent"),
        ({"speculation": "ngram", "engine.worker_extension_cls": "a.B"}, "engine.worker_extension_cls"),
        ({"speculation": "mtp"}, "speculation.method"),
        ({"engine.api_key": "x"}, "engine.api_key"),
    ],
)
def test_a_setting_that_cannot_work_stops_the_plan(
    served_model_dir: Path, settings: dict[str, Any], where: str
) -> None:
    with pytest.raises(RaylmError) as caught:
        make_plan({"model": str(served_model_dir), **settings})
    assert caught.value.where == where


def test_replicas_get_the_derived_settings_and_upgrades_the_requested_ones(
    served_model_dir: Path, adapter_root: Path
) -> None:
    settings = {"rope": {"type": "linear", "factor": 2}, "template": "chatml", "adapters": str(adapter_root)}
    [model] = make_plan({"model": str(served_model_dir), "max_model_len": 512, **settings}).models
    assert model.args.engine.keys() == {"hf_overrides", "chat_template", "override_generation_config"}
    assert model.args.max_lora_rank == 16
    assert (model.requested.engine, model.requested.max_lora_rank) == ({}, None)


def test_a_hub_model_and_its_tokenizer_are_pinned(hub: FakeHub, tiny_model_dir: Path) -> None:
    files = {file.name: file.read_bytes() for file in tiny_model_dir.iterdir()}
    older = hub.commit(files)
    newest = hub.commit(files)
    for revision, commit in (({}, newest), ({"revision": older}, older)):
        [model] = make_plan({"model": "org/rows", "engine": {"tokenizer": "org/rows", **revision}}).models
        assert (model.args.engine["revision"], model.args.engine["tokenizer_revision"]) == (commit, commit)


def test_a_new_key_template_or_draft_at_the_same_path_is_a_new_version(tiny_model_dir: Path, tmp_path: Path) -> None:
    draft = shutil.copytree(tiny_model_dir, tmp_path / "draft")
    settings = {
        "model": str(tiny_model_dir),
        "api_key_file": str(tmp_path / "key"),
        "engine.chat_template": str(tmp_path / "chat.jinja"),
        "speculation": {"method": "draft_model", "model": str(draft)},
    }
    versions = set()
    for key, template in (("old", "old"), ("newer", "old"), ("newer", "newer")):
        (tmp_path / "key").write_text(key)
        (tmp_path / "chat.jinja").write_text(template)
        versions.add(make_plan(settings).models[0].version)
    save_file({}, draft / "model.safetensors")
    versions.add(make_plan(settings).models[0].version)
    assert len(versions) == 4
