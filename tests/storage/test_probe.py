"""The probe that tells whether a node can use the driver's folder or bucket."""

import pytest

from raylm.errors import StorageError
from raylm.storage.paths import AnyPath, list_names, parse_path, to_location
from raylm.storage.probe import open_probe, use_probe


def test_only_the_users_files_remain_even_after_a_failure(store: AnyPath) -> None:
    (store / "notes.txt").write_bytes(b"mine")

    def fail_halfway() -> None:
        with open_probe(to_location(store)) as probe:
            use_probe(probe)
            (parse_path(probe) / "left-by-a-node").write_bytes(b"")
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fail_halfway()
    assert list_names(store) == ["notes.txt"]


def test_nothing_is_written_where_the_drivers_file_is_missing(store: AnyPath) -> None:
    with pytest.raises(StorageError) as raised:
        use_probe(to_location(store / "probe"))
    assert raised.value.where == str(store)
    assert list_names(store) == []
