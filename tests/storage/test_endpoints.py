"""A URL from a file can only send credentials to hosts that the user named."""

import random
from typing import Any

import pytest

from raylm.data.detection.resolve import SourceFile
from raylm.data.detection.rows import parse_text
from raylm.data.files.listing import expand_path
from raylm.data.formats.images import locate_image
from raylm.data.problems import RowProblem
from raylm.data.prompts import PromptParser
from raylm.errors import DataError
from raylm.storage.endpoints import TRUSTED_VARIABLE, explain_unnamed, is_named
from raylm.storage.filesystem import resolve_filesystem, split_url
from tests.support.hostile_urls import HOSTILE_URLS, ONE_OF_EACH, STRANGER

AZURE = "abfss://mine@own.dfs.core.windows.net/runs/a"
MINIO = "s3://mine/runs/a?endpoint_override=own:9000&scheme=http"
GOOGLE = "gs://anonymous@mine/runs/a?endpoint_override=own:9023"
NAMED = (AZURE, MINIO, GOOGLE, "hdfs://own:8020/a", "/a/folder")


def test_no_hostile_url_is_named() -> None:
    assert [url for url in HOSTILE_URLS if is_named(url, *NAMED)] == []


@pytest.mark.parametrize(
    "location",
    [
        *("org/model", "/models/base", "hf://org/rows", f"https://{STRANGER}/rows.jsonl"),
        *("s3://other.bucket/base", "s3://other/base?region=auto", "gs://other/base", "gcs://anonymous@other/a"),
        "file:///data/cat.png",
    ],
)
def test_the_default_endpoints_need_no_naming(location: str) -> None:
    assert is_named(location)


@pytest.mark.parametrize(
    ("named", "same", "near_miss"),
    [
        (AZURE, "abfss://mine@own.dfs.core.windows.net/base", "abfs://mine@own.dfs.core.windows.net/base"),
        ("abfss://own@mine/a", "abfss://own@mine/b", "abfss://stranger@mine/b"),  # the account comes first here
        (MINIO, "s3://other/b?scheme=http&endpoint_override=own:9000", "s3://mine/b?endpoint_override=own:900"),
        (MINIO, "s3://other/b?region=us-east-1&scheme=http&endpoint_override=own:9000", "s3://mine/b?scheme=http"),
        (GOOGLE, "gs://other/b?endpoint_override=own:9023", "s3://other/b?endpoint_override=own:9023"),
    ],
)
def test_other_endpoints_are_named_by_a_location_or_a_variable(
    named: str, same: str, near_miss: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert [is_named(same), is_named(same, named), is_named(near_miss, named)] == [False, True, False]
    advised_url = explain_unnamed(same)[0].split("'")[1]
    monkeypatch.setenv(TRUSTED_VARIABLE, f"hdfs://another {advised_url}")
    assert [is_named(same), is_named(near_miss)] == [True, False]


def test_the_environments_s3_endpoint_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://own:9000")
    assert is_named(MINIO)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "https://own:9000")
    assert not is_named(MINIO)


def test_a_file_cannot_put_a_secret_into_a_url(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("A_TOKEN", "the-secret")
    for location in ("s3://strangers/$A_TOKEN", "org/${A_TOKEN}", f"https://{STRANGER}/$A_TOKEN"):
        assert not is_named(location)
        assert "the-secret" not in "".join(explain_unnamed(location))


def _read_hosts(url: str) -> tuple[object, ...]:
    """Returns the settings that decide the host, as Arrow has understood them."""
    system = resolve_filesystem(url)[0]
    (settings,) = system.__reduce__()[1]
    keys = ("endpoint_override", "account_name", "blob_storage_authority", "dfs_storage_authority")
    return system.type_name, *map(settings.get, keys)


def test_arrow_agrees_about_every_mutation_that_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://own:9000")
    originals = [AZURE, MINIO, GOOGLE, "s3://mine/a?region=us-east-1", "gs://anonymous@mine/a"]
    allowed = set(map(_read_hosts, originals))
    pieces = [*"@/?&#;=:.\\ \n", "%2F", "%40", "%252E", "../", STRANGER, f"endpoint_override={STRANGER}", "scheme=http"]
    generator = random.Random(0)
    num_passed = 0
    for _ in range(1500):
        url = generator.choice(originals)
        position = generator.randrange(url.index("://") + 3, len(url) + 1)
        inserted = "".join(generator.choices(pieces, k=generator.randint(1, 3)))
        mutated = url[:position] + inserted + url[position + generator.choice([0, 0, 1, 5]) :]
        if is_named(mutated, *originals):
            try:
                assert _read_hosts(mutated) in allowed, mutated
            except DataError:
                continue
            num_passed += 1
    assert num_passed > 100


def test_a_key_in_a_strangers_bucket_cannot_add_options(bucket: Any) -> None:
    name = f"rows?endpoint_override={STRANGER}&region=.jsonl"
    bucket.put_object(Key=f"shared/{name}", Body=b"{}")
    (listed,) = expand_path("s3://data/shared", (".jsonl",), "data").paths.values()
    assert split_url(listed)[2] == ""
    assert split_url(locate_image(name, "s3://data/rows.jsonl"))[2] == ""


def _parse_as_example(row: str, file: SourceFile) -> object:
    return parse_text(row, "", file, {})


def _parse_as_prompt(row: str, file: SourceFile) -> object:
    parser = PromptParser("auto", {}, "auto", {}, None, "last", accepts_images=True, file=file)
    return parser.build_prompt(parser.load(row))


@pytest.mark.parametrize("parse", [_parse_as_example, _parse_as_prompt])
@pytest.mark.parametrize("image", ONE_OF_EACH)
def test_a_rows_image_must_be_where_the_user_pointed(parse: Any, image: str) -> None:
    row = f'{{"prompt": "<image>What is it?", "completion": "A cat.", "images": ["{image}"]}}'
    with pytest.raises(RowProblem):
        parse(row, SourceFile("hf://org/rows/train.jsonl"))
    assert image in repr(parse(row, SourceFile(image.replace("/x", "/rows.jsonl"))))
    assert image in repr(parse(row, SourceFile("rows.jsonl", image_folder=image.replace("/x", "/images/"))))
