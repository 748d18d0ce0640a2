"""Checks optional packages with compiled kernels before a model is loaded."""

import importlib
import importlib.metadata

from raylm.errors import first_line


def has_package(distribution: str) -> bool:
    """Returns whether a package is installed, even if it's broken."""
    try:
        importlib.metadata.version(distribution)
    except importlib.metadata.PackageNotFoundError:
        return False
    return True


def find_package_problem(distribution: str, module: str) -> str:
    """Returns what is missing, such as `the package flash-attn`, or an empty string if the package works.

    Checks the distribution, because other packages have modules of the same name. Then imports the module, because
    kernels for another version of PyTorch fail only there.
    """
    if not has_package(distribution):
        return f"the package {distribution}"
    try:
        importlib.import_module(module)
    except Exception as error:  # compiled packages raise OSError, RuntimeError and others
        return f"a working {distribution} package (the installed one cannot be imported: {first_line(error)})"
    return ""
