"""A stored shape only changes with an entry in the table of changes."""

import json
import re

from raylm.stored.changes import CHANGES
from raylm.stored.edits import Added, Removed, Renamed
from tests.stored.shapes import SHAPES_FILE, find_unlisted, list_shapes
from tests.support.source_files import FILES, ROOT


def test_every_change_of_shape_has_an_entry():
    frozen = json.loads(SHAPES_FILE.read_text())
    shapes = list_shapes()
    assert find_unlisted(frozen["shapes"], shapes, CHANGES[frozen["num_changes"] :]) == []
    assert {change.kind for change in CHANGES} <= {*shapes, "ui settings", "vocabulary settings"}
    assert frozen == {"num_changes": len(CHANGES), "shapes": shapes}, "run: python -m tests.stored.shapes"


def test_an_entry_accounts_for_its_own_keys_only():
    before = {"settings": {"a.old": "integer", "a.gone": "string", "a.wide": "integer"}}
    now = {"settings": {"a.new": "integer", "a.added": "object", "a.added.inner": "boolean", "a.wide": "number"}}
    changes = [Renamed("settings", "a.old", "a.new"), Removed("settings", "a.gone"), Added("settings", "a.added", {})]
    assert find_unlisted(before, now, changes) == ["settings: a.wide was integer and is now number"]
    assert len(find_unlisted(before, now, [Removed("trial", "a")])) == 6


def test_only_runs_reads_an_attempts_raw_settings():
    raw_access = re.compile(r"(attempts?(\[-1\])?|earlier|last)\.settings\[")
    readers = [path for path in FILES if path.parts[1] != "runs" and raw_access.search((ROOT / path).read_text())]
    assert readers == []
