"""benchmarks/measure.py: the page has the stored results of all scripts, and a failed script has no result."""

import json
from pathlib import Path

import pytest

from benchmarks import measure


def test_the_page_is_written_from_the_stored_results() -> None:
    assert measure.PAGE.read_text() == measure.page(), "run: python benchmarks/measure.py --write"


def test_every_script_is_measured() -> None:
    scripts = {file.stem for file in (measure.ROOT / "benchmarks").glob("*.py")} - {"measure"}
    assert scripts == set(measure.RUNS)
    assert {file.stem for file in measure.RESULTS.iterdir()} <= scripts


@pytest.fixture
def page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The page of a project with five small scripts."""
    programs = {
        "first": """print("starting"); print('{"ratio": 2.5}')""",
        "second": """print('{"tiny": {"tokens/s": 1234.5}}')""",
        "third": "print('{}')",
        "crashing": "print('{}'); raise SystemExit(1)",
        "silent": "",
    }
    (tmp_path / "benchmarks").mkdir()
    for name, program in programs.items():
        (tmp_path / f"benchmarks/{name}.py").write_text(f'"""The {name} script."""\n{program}')
    monkeypatch.setattr(measure, "RUNS", dict.fromkeys(programs, ""))
    for name, path in {"ROOT": tmp_path, "RESULTS": tmp_path / "results", "PAGE": tmp_path / "page.md"}.items():
        monkeypatch.setattr(measure, name, path)
    return measure.PAGE


@pytest.mark.parametrize("name", ["crashing", "silent"])
def test_a_failed_script_has_no_result(name: str, page: Path) -> None:
    assert not measure.measure(name, "abc")
    assert measure.stored_results() == {}


def test_the_page_names_other_commits_and_missing_results(page: Path) -> None:
    for name, commit in (("first", "old"), ("second", "new"), ("third", "new")):
        assert measure.measure(name, commit)
    introduction, first, second, _ = page.read_text().split("\n## ")
    assert "Measured on commit new" in introduction
    assert "Not measured yet: `crashing.py`, `silent.py`." in introduction
    assert "| ratio | 2.5 |" in first
    assert "commit old" in first
    assert "| tiny | 1,234 |" in second
    assert "commit" not in second
    assert json.loads((measure.RESULTS / "first.json").read_text())["result"] == {"ratio": 2.5}
