import gc
import subprocess
import sys

import pytest

from raylm.utils.garbage import pause_collection


def test_a_pause_restores_the_collector_as_it_was() -> None:
    with pytest.raises(ImportError), pause_collection():
        with pause_collection():
            pass
        assert not gc.isenabled()
        raise ImportError
    assert gc.isenabled()


@pytest.mark.parametrize(("triton", "is_frozen"), [("3.7.1", True), ("3.8.0", False)])
def test_objects_are_only_frozen_at_exit_and_if_triton_stays_quiet(triton: str, is_frozen: bool) -> None:
    code = f"""
import atexit, gc, sys, types
from raylm.utils.garbage import skip_collection_at_exit
sys.modules["triton"] = types.SimpleNamespace(__version__={triton!r})
before = gc.get_freeze_count()
atexit.register(lambda: print(gc.get_freeze_count() > before))
skip_collection_at_exit()
print(gc.get_freeze_count() > before)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.split() == ["False", str(is_frozen)]
