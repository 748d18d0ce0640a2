"""The configuration of a server, and the resulting command line of vLLM."""

import json
from pathlib import Path

import pytest
import yaml

from raylm.config.engine import check_engine_keys
from raylm.config.load import load_config
from raylm.config.serving import ServeArgs, ServeConfig
from raylm.engines.speculative import check_speculation_conflicts
from raylm.errors import ConfigError
from raylm.serving.engine_args import NO_DOMAIN, RESERVED, build_vllm_argv, get_served_name


def test_defaults_serve_on_loopback_only() -> None:
    config = ServeConfig(model="m")
    assert (config.host, config.port, config.proxy, config.num_replicas) == ("127.0.0.1", 8000, "auto", 1)


def test_command_line_arguments_of_serve_run_are_strings() -> None:
    args = ServeArgs.model_validate({"model": "m", "max_model_len": "128", "num_replicas": "2", "num_gpus": "0.5"})
    assert (args.max_model_len, args.num_replicas, args.num_gpus) == (128, 2, 0.5)


@pytest.mark.parametrize(
    ("key", "value"),
    [("port", 0), ("port", 70000), ("num_replicas", 0), ("kv_cache_gib", 0), ("dtype", "int8"), ("max_model_len", 0)],
)
def test_values_outside_their_range_are_refused(key: str, value: object) -> None:
    with pytest.raises(ConfigError, match=key):
        load_config(ServeConfig, {"model": "m", key: value})


def test_an_unknown_key_names_the_nearest() -> None:
    with pytest.raises(ConfigError, match="Did you mean max_model_len"):
        load_config(ServeConfig, {"model": "m", "max_model_length": 8})


@pytest.mark.parametrize(
    ("model", "name", "expected"),
    [
        ("runs/sft", None, "sft"),
        ("runs/sft/export/", None, "sft"),
        ("runs/sweep/best/export", None, "sweep"),
        ("/export", None, "export"),
        ("org/Model-1.5B", None, "Model-1.5B"),
        ("org/Model-1.5B", "mine", "mine"),
    ],
)
def test_the_model_name_is_that_of_the_run_or_the_last_part_of_the_path(
    model: str, name: str | None, expected: str
) -> None:
    assert get_served_name(ServeArgs(model=model, name=name)) == expected


def test_on_a_cpu_the_engine_is_eager_with_a_cache_of_fixed_size() -> None:
    args = ServeArgs(model="a/b", kv_cache_gib=0.5, max_model_len=64)
    assert build_vllm_argv(args, "/models/b", on_cpu=True, native_bf16=False) == [
        *("--model", "/models/b", "--served-model-name", "b", "--dtype", "float32"),
        *("--max-model-len", "64", "--enforce-eager", "--kv-cache-memory-bytes", "536870912"),
        *("--worker-extension-cls", "raylm.engines.patches.cpu.CpuWorkerExtension"),
        *("--allowed-media-domains", NO_DOMAIN),
    ]


def test_on_a_gpu_nothing_is_added() -> None:
    words = build_vllm_argv(ServeArgs(model="a/b"), "a/b", on_cpu=False, native_bf16=True)
    assert words[:6] == ["--model", "a/b", "--served-model-name", "b", "--dtype", "auto"]
    assert words[6:] == ["--allowed-media-domains", NO_DOMAIN]


def test_bfloat16_is_the_default_if_the_cpu_supports_it_natively() -> None:
    words = build_vllm_argv(ServeArgs(model="a/b"), "a/b", on_cpu=True, native_bf16=True)
    assert words[words.index("--dtype") + 1] == "bfloat16"


def test_engine_arguments_win_over_our_defaults_and_keep_their_types() -> None:
    engine = {
        "enforce_eager": False,
        "kv_cache_memory_bytes": None,
        "speculative_config": {"method": "ngram", "num_speculative_tokens": 4},
        "allowed_origins": ["*", "http://a"],
        "stream_interval": 4,
        "enable_log_requests": True,
        "allowed_media_domains": ["a.example", "b.example"],
    }
    words = build_vllm_argv(ServeArgs(model="b", dtype="float16", engine=engine), "b", on_cpu=True, native_bf16=False)
    assert words == [
        *("--model", "b", "--served-model-name", "b", "--dtype", "float16", "--no-enforce-eager"),
        *("--worker-extension-cls", "raylm.engines.patches.cpu.CpuWorkerExtension"),  # vLLM samples wrongly without
        *("--speculative-config", '{"method": "ngram", "num_speculative_tokens": 4}'),
        *("--allowed-origins", '["*", "http://a"]', "--stream-interval", "4", "--enable-log-requests"),
        *("--allowed-media-domains", "a.example", "b.example"),
    ]


def test_files_are_found_from_any_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.chdir("/")
    files = {"api_key_file": "~/keys", "tls_cert_file": "c.pem", "tls_key_file": "/k.pem", "adapters": "s3://b/a"}
    config = ServeConfig.model_validate({"model": "m", **files})
    found = [getattr(config, key) for key in files]
    assert found == ["/home/me/keys", "/c.pem", "/k.pem", "s3://b/a"]


@pytest.mark.parametrize(
    ("key", "field"),
    [("api_key", "api_key_file"), ("served_model_name", "name"), ("port", "port"), ("ssl_certfile", "tls_cert_file")],
)
def test_an_engine_argument_with_a_key_of_its_own_is_refused(key: str, field: str) -> None:
    with pytest.raises(ConfigError, match=f"Set {field} instead"):
        check_engine_keys({key: "x"}, RESERVED)


def test_an_engine_argument_is_written_with_underscores() -> None:
    with pytest.raises(ConfigError, match=r"engine.stream-interval: has dashes. Write engine.stream_interval."):
        check_engine_keys({"stream-interval": 4}, RESERVED)


@pytest.mark.parametrize(
    "file", sorted((Path(__file__).parents[2] / "serve").glob("*.yaml")), ids=lambda file: file.name
)
def test_the_shipped_serve_files_are_valid(file: Path) -> None:
    from ray.serve.schema import ServeDeploySchema

    [application] = ServeDeploySchema.model_validate(yaml.safe_load(file.read_text())).applications
    assert application.import_path == "raylm.serving:build_app"
    check_engine_keys(load_config(ServeArgs, application.args).engine, RESERVED)


def test_speculation_becomes_vllms_own_setting_once() -> None:
    args = ServeArgs.model_validate({"model": "a/b", "speculation": {"method": "ngram", "prompt_lookup_max": 3}})
    words = build_vllm_argv(args, "a/b", on_cpu=False, native_bf16=False)
    assert json.loads(words[words.index("--speculative-config") + 1]) == {
        "method": "ngram_gpu",
        "num_speculative_tokens": 6,
        "prompt_lookup_min": 2,
        "prompt_lookup_max": 3,
    }
    check_speculation_conflicts(args.speculation, args.engine)
    for key, value in (("speculative_config", {"method": "ngram"}), ("worker_extension_cls", "a.B")):
        with pytest.raises(ConfigError, match=rf"engine.{key}: can't be combined with speculation"):
            check_speculation_conflicts(args.speculation, {key: value})


def test_speculation_on_a_cpu_sets_the_worker_extension() -> None:
    args = ServeArgs.model_validate({"model": "a/b", "speculation": {"method": "ngram"}})
    assert "raylm.engines.patches.cpu.CpuWorkerExtension" in build_vllm_argv(
        args, "a/b", on_cpu=True, native_bf16=False
    )
    assert "--worker-extension-cls" not in build_vllm_argv(args, "a/b", on_cpu=False, native_bf16=False)


@pytest.mark.parametrize("name", ["allowed_origins", "allowed-origins"])
def test_vllms_cors_option_is_not_taken_for_allowed_hosts(name: str) -> None:
    with pytest.raises(ConfigError, match=r"engine\.allowed_origins"):
        load_config(ServeConfig, {"model": "m", name: "*"})
