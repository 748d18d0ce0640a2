"""Reads a sweep from its folder, even while it runs."""

from pydantic import TypeAdapter, ValidationError

from raylm.config.metrics import infer_metric_mode
from raylm.config.search_space import Space
from raylm.errors import RunDirError
from raylm.storage.locks import is_locked
from raylm.tuning.ranking import build_ranking
from raylm.tuning.report import ListedSweep, list_sweep
from raylm.tuning.sweep_dir import MARKER, SWEEP_FILE
from raylm.tuning.sweep_file import read_sweep_file
from raylm.tuning.trials import read_trials
from raylm.ui.views.catalog import Catalog

_SPACE = TypeAdapter(Space)


def read_sweep(catalog: Catalog, name: str) -> ListedSweep:
    """Returns a sweep and its trials.

    Raises:
        NotFoundError: There's no such sweep.
        RaylmError: The sweep's configuration or a trial's record can't be read.
    """
    folder = catalog.locate("sweep", name)
    trials = read_trials(folder).values()
    settings = read_sweep_file(folder)
    metric = str(settings.get("metric") or "loss")
    mode = str(settings.get("mode") or infer_metric_mode(metric))
    try:
        space = _SPACE.validate_python(settings.get("space", {}))
    except ValidationError:
        raise RunDirError(str(folder / SWEEP_FILE), "has an invalid space.", "Undo any edits to it.") from None
    ranking = build_ranking(trials, metric, mode, space)
    return list_sweep(name, folder, trials, ranking, mode, is_running=is_locked(folder / MARKER))
