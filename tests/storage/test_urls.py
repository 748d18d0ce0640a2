from pathlib import Path

import pytest

import raylm
from raylm.config.load import dump_yaml, load_config
from raylm.config.train import TrainConfig
from raylm.data.detection.resolve import list_files
from raylm.errors import ConfigError, DataError, ServingError
from raylm.storage.urls import has_hidden_part, hide_arguments, hide_secrets


@pytest.mark.parametrize(
    ("address", "stored"),
    [
        ("https://host/a b.jsonl?X-Amz-Signature=s3cret", "https://host/a b.jsonl?REMOVED"),
        ("https://token@host/a.jsonl#s3cret", "https://REMOVED@host/a.jsonl?REMOVED"),
        ("s3://key:s3cret@bucket/a", "s3://REMOVED@bucket/a"),
        (
            "abfs://box@account.dfs.core.windows.net/a?client_secret=s3cret",
            "abfs://box@account.dfs.core.windows.net/a?REMOVED",
        ),
        ("s3://bucket/a?region=x&secret_key=s3cret", "s3://bucket/a?REMOVED"),
    ],
)
def test_queries_and_passwords_are_hidden(address: str, stored: str) -> None:
    assert hide_secrets({"train": [{"path": address, "weight": 1}]}) == {"train": [{"path": stored, "weight": 1}]}
    assert has_hidden_part(stored)


@pytest.mark.parametrize(
    "text",
    [
        "https://host/a.jsonl",
        "s3://bucket/a/*.jsonl?endpoint_override=host:9000&scheme=http",
        "gs://anonymous@bucket/a",
        "s3://bucket/a #1.jsonl",
        "data/what?.json",
        "User: {input_text} see https://host/?a=b",
    ],
)
def test_other_texts_stay(text: str) -> None:
    assert hide_secrets(text) == text
    assert not has_hidden_part(text)


def test_messages_about_settings_hide_them_too() -> None:
    with pytest.raises(ConfigError) as caught:
        load_config(
            TrainConfig, {"model.path": "m", "data.train": "d", "data.shuffle": "https://host/a?signature=s3cret"}
        )
    assert "shuffle='https://host/a?REMOVED' is not valid" in str(caught.value)


def test_a_configuration_read_back_asks_for_the_full_url(tmp_path: Path) -> None:
    """Before anything is sent to the server, which would answer 403."""
    config = load_config(TrainConfig, {"model.path": "m", "data.train": "https://127.0.0.1:9/a.jsonl?signature=s3cret"})
    (tmp_path / "config.yaml").write_text(dump_yaml(config))
    assert "s3cret" not in (tmp_path / "config.yaml").read_text()
    again = load_config(TrainConfig, tmp_path / "config.yaml")
    with pytest.raises(DataError, match=r"a\.jsonl: has no query string: .* Set the full URL again"):
        list_files(again.data.train)


@pytest.mark.parametrize(
    ("command", "shown"),
    [
        ("python agent.py --token abc --max-tokens 50", "python agent.py --token REMOVED --max-tokens 50"),
        ("python agent.py --api-key=abc", "python agent.py --api-key=REMOVED"),
        ("env MY_PASSWORD=abc ./agent", "env MY_PASSWORD=REMOVED ./agent"),
        ("agent -H 'Authorization: Bearer abc'", "agent -H 'Authorization: REMOVED'"),
        ("agent -k sk-abcdefghijkl", "agent -k REMOVED"),
        ("agent --url=https://me:abc@host/x", "agent --url=https://REMOVED@host/x"),
        ('agent --no-auth --name "a b"', 'agent --no-auth --name "a b"'),
        ("sh -c 'python a.py --token abc'", "sh -c 'python a.py --token REMOVED'"),
        ("sh -c 'env API_KEY=abc ./a https://host'", "sh -c 'env API_KEY=REMOVED'"),
        ('agent --json \'{"api_key": "abc"}\'', "agent --json '{\"api_key\": REMOVED'"),
        ("sh -c 'a --url https://host --api-key=abc'", "sh -c 'a --url https://host --api-key=REMOVED'"),
        ("sh -c 'API_KEY=abc run agent.py:solve'", "sh -c API_KEY=REMOVED"),
        ("sh -c 'a --token abc --db-password=x'", "sh -c 'a --token REMOVED --db-password=REMOVED'"),
    ],
)
def test_arguments_are_shown_without_secrets(command: str, shown: str) -> None:
    assert hide_arguments(command) == shown


@pytest.mark.parametrize("suffix", ["", "/v1#tuned", "/v1?token=s3cret"])
def test_errors_of_a_client_do_not_show_the_password_of_a_url(suffix: str) -> None:
    with pytest.raises(ServingError, match=r"http://127\.0\.0\.1:1/v1: is not responding") as raised:
        raylm.chat(f"http://ann:s3cret@127.0.0.1:1{suffix}", "hello")
    assert "s3cret" not in str(raised.value)
