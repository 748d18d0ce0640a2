"""raylm's source files and their imports."""

import ast
import functools
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
FILES = sorted(path.relative_to(ROOT) for path in (ROOT / "raylm").rglob("*.py"))
MODULE_IN_STRING = re.compile(r"(raylm(?:\.\w+){2,})(?::\w+)?")
"""Such as raylm.optim.soap:Soap, which a table imports later, or a class that vLLM imports."""


@functools.cache
def read_imports(source: str) -> frozenset[str]:
    """Returns the dotted names that a file imports or has as a string."""
    names = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            names |= {f"{node.module}.{alias.name}" for alias in node.names}
        elif isinstance(node, ast.Constant) and (match := MODULE_IN_STRING.fullmatch(str(node.value))):
            names.add(match[1])
    return frozenset(names)
