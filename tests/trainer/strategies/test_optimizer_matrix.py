"""Every optimizer with ZeRO-3, and with LISA on FSDP: the same losses as in one process, or an error at startup.

With `-m slow --optimizers=lamb,soap`, only these are tested.
"""

from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import Any

import pytest

from raylm.errors import ConfigError
from raylm.optim.checks import check_optimizer_use
from raylm.optim.registry import OPTIMIZERS
from tests.support.ranks import Ranks
from tests.trainer.strategies.cells import CELLS, LISA, config_of, losses

TOLERANCE = 1e-4
REFUSED_NOWHERE = ("adamw", "lion", "adafactor", "lamb", "muon", "sophia")


def _refused(model: Path, name: str, cell: str) -> bool:
    try:
        check_optimizer_use(config_of(model, name, CELLS[cell]))
    except ConfigError:
        return True
    return False


def test_few_are_refused(tiny_model_dir: Path) -> None:
    refused = [(name, cell) for name in OPTIMIZERS for cell in CELLS if _refused(tiny_model_dir, name, cell)]
    assert len(refused) * 10 <= len(OPTIMIZERS) * len(CELLS)
    assert not {name for name, _ in refused} & set(REFUSED_NOWHERE)


def test_paged_forms_are_refused_with_lisa(tiny_model_dir: Path) -> None:
    with pytest.raises(ConfigError, match=r"never frees .* paged.*Set optimizer=lion_8bit"):
        check_optimizer_use(config_of(tiny_model_dir, "paged_lion_8bit", LISA))


@pytest.fixture(scope="module")
def alone(tiny_model_dir: Path) -> Callable[..., dict[str, list[float]]]:
    """Returns the losses in one process by settings."""
    return lru_cache(lambda settings, names: losses(0, 1, str(tiny_model_dir), settings, names))


@pytest.mark.slow
@pytest.mark.parametrize("cell", ["single", "zero-3", "lisa"])
def test_every_optimizer_takes_the_steps_of_one_process(
    pool: Ranks, tiny_model_dir: Path, alone: Any, request: pytest.FixtureRequest, cell: str
) -> None:
    chosen = request.config.getoption("--optimizers")
    names = tuple(chosen.split(",") if chosen else OPTIMIZERS)
    works = tuple(name for name in names if not _refused(tiny_model_dir, name, cell))
    expected = alone(*((LISA, works) if cell == "lisa" else ((), names)))
    if cell == "single":
        curves = [expected]
        for name, curve in expected.items():
            assert sum(curve[-2:]) < sum(curve[:2]), f"{name} learns nothing"
    else:
        curves = []
        for dozen in (works[start : start + 12] for start in range(0, len(works), 12)):  # a call has a limit of time
            curves.append(pool.run(2, losses, str(tiny_model_dir), CELLS[cell], dozen))
        curves = [dict(item for part in own for item in part.items()) for own in zip(*curves, strict=True)]
    found = {
        name: max(
            abs(left / right - 1) for curve in curves for left, right in zip(curve[name], expected[name], strict=True)
        )
        for name in works
    }
    assert not {name: value for name, value in found.items() if not value <= TOLERANCE}
