"""Writes and reads a sweep's own sweep.yaml. Its trials record their training settings, as any run does."""

from pathlib import Path
from typing import Any

from raylm.cluster.ray_jobs import make_job_paths_relative
from raylm.config.sweep import SchedulerConfig, SearchConfig, SweepConfig
from raylm.config.yaml_files import read_yaml, to_yaml
from raylm.storage.files import write_atomically
from raylm.stored.changes import FORMAT
from raylm.stored.reader import upgrade
from raylm.tuning.sweep_dir import SWEEP_FILE, SweepDir
from raylm.tuning.trials import read_trials

_SEARCH_SETTINGS = {"walk": {"max_rates"}, "optuna": {"startup_trials"}}


def write_sweep_file(sweep_dir: SweepDir, config: SweepConfig, metric: str) -> None:
    """Stores every setting of the sweep itself, with the search and the metric that it chose."""
    tree = config.model_dump(mode="json") | config.model_dump(mode="json", include={"space"}, exclude_unset=True)
    tree["metric"] = metric
    if isinstance(config.search, SearchConfig):
        used = config.search.model_dump(include=_SEARCH_SETTINGS.get(config.search_name, set()))
        tree["search"] = {"name": config.search_name, **used}
    if config.scheduler.name == "none":
        tree["scheduler"] = {"name": "none"}
    write_atomically(sweep_dir.path / SWEEP_FILE, to_yaml(make_job_paths_relative(tree)))
    sweep_dir.upload(sweep_dir.path / SWEEP_FILE)


def read_sweep_file(folder: Path) -> dict[str, Any]:
    """Returns a sweep's stored settings, not yet validated. Raises RaylmError if they or its trials can't be read."""
    oldest = min((trial.format for trial in read_trials(folder).values()), default=FORMAT)
    tree = upgrade("sweep", {**read_yaml(folder / SWEEP_FILE), "format": oldest})
    del tree["format"]
    return tree


def read_for_reuse(folder: Path) -> dict[str, Any]:
    """Like `read_sweep_file`, without the defaults that another search or scheduler would refuse."""
    tree = read_sweep_file(folder)
    for name, defaults in (("search", SearchConfig()), ("scheduler", SchedulerConfig())):
        for key, default in defaults:
            if isinstance(tree.get(name), dict) and tree[name].get(key) == default:
                del tree[name][key]
    return tree


def keep_search(config: SweepConfig, original: SweepConfig) -> SweepConfig:
    """Fills in what a repeated command leaves open about its search and scheduler with the sweep's own values."""
    if isinstance(config.search, SearchConfig) and isinstance(original.search, SearchConfig):
        given = config.search.model_dump(exclude_unset=True)
        if given.pop("name", "auto") in ("auto", original.search_name):
            config = config.replace({"search": original.search.replace({"name": original.search_name, **given})})
    scheduler = config.scheduler
    if isinstance(original.scheduler, SchedulerConfig) and isinstance(scheduler, SchedulerConfig):
        given = scheduler.model_dump(exclude_unset=True) | {"name": scheduler.name}
        config = config.replace({"scheduler": original.scheduler.replace(given)})
    return config
