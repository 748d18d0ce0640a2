"""Which cache gets a file's rows and tokens."""

import os
from pathlib import Path

import pytest

from raylm.config.shared import RunConfig
from raylm.data.copies.places import locate_caches
from raylm.storage.files import get_user_cache

HUB = "hf://datasets/org/name@0123/train.csv"
IN_BUCKET = {"output": "s3://bucket/runs/a"}
PRIVATE = "the user's cache"


@pytest.mark.parametrize(
    ("path", "setting", "run", "expected"),
    [
        (HUB, True, {"output": "/runs/a"}, PRIVATE),
        (HUB, True, {"storage_path": "/runs"}, f"/runs/.raylm-cache-{os.getuid()}"),
        (HUB, True, {"storage_path": "gs://bucket"}, "gs://bucket/.raylm-cache"),
        (HUB, True, {"output": "s3://bucket/runs/a/?region=r"}, "s3://bucket/runs/.raylm-cache?region=r"),
        ("s3://bucket/data/a.csv", True, IN_BUCKET, "s3://bucket/runs/.raylm-cache"),
        ("s3://bucket/datasets/2026-01-05/part-0.parquet", True, IN_BUCKET, "s3://bucket/runs/.raylm-cache"),
        ("s3://bucket/data/a.csv?endpoint_override=other", True, IN_BUCKET, PRIVATE),
        ("s3://bucket/runs/a/datasets/train-0-5d41402abc4b2a76/part-000000.parquet", True, IN_BUCKET, PRIVATE),
        ("s3://other/a.csv", True, IN_BUCKET, PRIVATE),
        ("https://intranet/a.csv", True, IN_BUCKET, PRIVATE),
        ("/home/me/a.csv", True, IN_BUCKET, PRIVATE),
        ("/home/me/a.csv", True, {"storage_path": "/runs"}, PRIVATE),
        ("/runs/.raylm-ui/files/file-0123456789abcdef/a.csv", True, {"output": "/runs/a"}, None),
        ("/home/me/a.csv", "s3://bucket/mine", IN_BUCKET, "s3://bucket/mine"),
        (HUB, "/fast", IN_BUCKET, "/fast"),
        (HUB, False, IN_BUCKET, None),
    ],
)
def test_a_cache_has_no_readers_that_the_file_lacks(
    path: str, setting: bool | str, run: dict[str, str], expected: str | None
) -> None:
    (root,) = locate_caches([path], setting, RunConfig(**run).storage_path)
    if expected == PRIVATE:
        assert root == str(get_user_cache("data"))
        assert Path(root).parent.stat().st_mode & 0o777 == 0o700
    else:
        assert root == expected
