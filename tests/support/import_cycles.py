"""Finds an import cycle among the Python files below the current folder. `make lint` runs it.

Imports inside functions and under `TYPE_CHECKING` count too: they hide a cycle from Python, but not from a reader.
"""

import json
import subprocess
import sys
from graphlib import CycleError, TopologicalSorter
from pathlib import Path


def find_cycle(root: Path) -> list[str]:
    """Returns files of which each imports the next, and the last is the first again. Empty if there is no cycle."""
    command = [sys.executable, "-m", "ruff", "analyze", "graph", "--quiet", "--type-checking-imports"]
    imports: dict[str, list[str]] = json.loads(subprocess.check_output(command, cwd=root))
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        return list(reversed(error.args[1]))
    return []


if __name__ == "__main__":
    if cycle := find_cycle(Path.cwd()):
        sys.exit(f"Import cycle: {' -> '.join(cycle)}. Move the code that they share into a module of its own.")
    print("No import cycles")
