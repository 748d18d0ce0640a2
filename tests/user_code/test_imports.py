"""Loading the user's code."""

import os
import py_compile
from pathlib import Path

from raylm.user_code.imports import load_function


def test_a_function_is_not_loaded_from_old_bytecode(tmp_path: Path) -> None:
    """Python compares only size and time, which some tools keep when they copy a file."""
    helper = tmp_path / "stale_marker.py"
    helper.write_text("MARKER = 'old'")
    py_compile.compile(str(helper))
    before = helper.stat()
    helper.write_text("MARKER = 'new'")
    os.utime(helper, ns=(before.st_atime_ns, before.st_mtime_ns))
    (tmp_path / "marking.py").write_text("from stale_marker import MARKER\nread = lambda: MARKER")
    assert load_function(f"{tmp_path}/marking.py:read")() == "new"
