"""The check of `make lint` for import cycles."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import import_cycles


def check(folder: Path, last: str) -> subprocess.CompletedProcess[str]:
    """Runs the check on a package in which a.py imports b.py, and b.py imports c.py. last: the code of c.py."""
    (folder / "package").mkdir()
    files = {"__init__": "", "a": "from package.b import x", "b": "from package import c", "c": last, "d": ""}
    for name, code in files.items():
        (folder / "package" / f"{name}.py").write_text(code)
    return subprocess.run([sys.executable, import_cycles.__file__], cwd=folder, capture_output=True, text=True)


@pytest.mark.parametrize(
    "code",
    [
        "import package.a",
        "def f():\n    from package.a import y",
        "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    from package.a import Y",
    ],
    ids=["module", "function", "type-checking"],
)
def test_a_cycle_fails_and_is_shown_in_the_order_of_its_imports(tmp_path: Path, code: str) -> None:
    done = check(tmp_path, code)
    assert done.returncode == 1
    for first, second in ("ab", "bc", "ca"):
        assert f"package/{first}.py -> package/{second}.py" in done.stderr


def test_a_chain_of_imports_is_no_cycle(tmp_path: Path) -> None:
    assert check(tmp_path, "import package.d").returncode == 0
