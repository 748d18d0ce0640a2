import gc
import subprocess
import sys

import pytest

from raylm.utils.garbage import freeze_imports


@pytest.mark.parametrize(("module", "collects"), [("absent", False), ("sys", True)])
def test_full_collections_pause_only_for_a_new_import_and_survive_an_error(module: str, collects: bool) -> None:
    before = gc.get_threshold()
    with pytest.raises(ImportError, match=str(collects)), freeze_imports(module):
        raise ImportError(gc.get_threshold() == before)
    assert gc.get_threshold() == before


@pytest.mark.parametrize(
    ("triton", "runs_user_code", "stays_frozen"),
    [("3.7.1", False, True), ("3.7.1", True, False), ("3.8.0", False, False)],
)
def test_objects_are_freed_at_exit_only_if_needed(triton: str, runs_user_code: bool, stays_frozen: bool) -> None:
    code = f"""
import atexit, gc, sys, types
from raylm.utils.garbage import freeze_imports
atexit.register(lambda: print(gc.get_freeze_count() > 0))
with freeze_imports("triton", runs_user_code={runs_user_code}):
    sys.modules["triton"] = types.SimpleNamespace(__version__={triton!r})
print(gc.get_freeze_count() > 0, gc.isenabled())
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.split() == ["True", "True", str(stays_frozen)]
