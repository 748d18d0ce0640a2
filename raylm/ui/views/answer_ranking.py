"""Ranks runs by their answers to the same rows, as `raylm evaluate RUN --against OTHER` would."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from raylm.errors import DataError
from raylm.evaluation.folders import scores_answers, summarize_folders
from raylm.evaluation.overlap.duplicates import WITHOUT_DUPLICATES
from raylm.reports.overview import RunOverview
from raylm.ui.views.catalog import Catalog

_Answers = dict[tuple[str, str], Path]
"""A task and the version of its rows -> the folder with a run's answers."""


@dataclass(frozen=True, slots=True)
class AnswerRanking:
    """The runs that have answered the same tasks. `beaten_by` has the runs whose answers are clearly better."""

    tasks: list[str]
    beaten_by: dict[str, list[str]]

    @property
    def best(self) -> str | None:
        """The run that beats all the others, if there is one."""
        for name in self.beaten_by:
            if all(name in winners for other, winners in self.beaten_by.items() if other != name):
                return name
        return None


def rank_answers(catalog: Catalog, runs: Mapping[str, RunOverview]) -> AnswerRanking | None:
    """Ranks the largest group of runs with a task in common, on all the tasks that they share. None without one."""
    answers = {name: _find_answers(catalog, name, overview) for name, overview in runs.items()}

    def list_peers(name: str, key: tuple[str, str]) -> list[str]:
        """The same file can still give different questions, such as with other columns."""
        folders = {other: found[key] for other, found in answers.items() if key in found}
        return [other for other in folders if other == name or _judge(folders[other], folders[name], key[0])]

    groups = [list_peers(name, key) for name, found in answers.items() for key in found]
    group = max(groups, key=len, default=[])
    if len(group) < 2:
        return None
    shared = [key for key in answers[group[0]] if set(group) <= set(list_peers(group[0], key))]

    def beats(name: str, other: str) -> bool:
        verdicts = {each for key in shared for each in _judge(answers[other][key], answers[name][key], key[0])}
        return "better" in verdicts and verdicts.isdisjoint(("worse", "may be guessing"))

    beaten_by = {other: [name for name in group if name != other and beats(name, other)] for other in group}
    return AnswerRanking([task for task, _ in shared], beaten_by)


def _find_answers(catalog: Catalog, name: str, overview: RunOverview) -> _Answers:
    """Leaves out evaluations of an earlier export, and results that are gone or outside the runs folder."""
    answers: _Answers = {}
    for dataset in overview.evaluation.datasets if overview.evaluation and not overview.is_evaluation_outdated else ():
        folder = dataset.results and catalog.find_folder(catalog.locate("run", name) / dataset.results)
        for shown in dataset.verdicts:
            if folder and scores_answers(shown.metric) and not shown.task.endswith(WITHOUT_DUPLICATES):
                answers[shown.task, dataset.version] = folder
    return answers


@lru_cache(maxsize=1024)  # a results folder is named after its content
def _judge(old: Path, new: Path, task: str) -> frozenset[str]:
    """Returns the verdicts on the new answers, or none if they can't be compared with the old ones."""
    try:
        results = summarize_folders([old, new], [task]).results
    except (DataError, OSError):
        return frozenset()
    return frozenset(result.verdict for result in results if scores_answers(result.metric))
