"""A JSON Schema for each kind of YAML file, with which editors complete and check it. build.py makes them."""

from pathlib import Path

_FOLDER = Path(__file__).parent


def list_schemas() -> list[str]:
    """Returns the kinds of YAML files, such as `train` and `api-keys`."""
    return sorted(file.stem for file in _FOLDER.glob("*.json"))


def locate_schema(kind: str) -> Path:
    """Returns the file with the schema of a kind."""
    return _FOLDER / f"{kind}.json"
