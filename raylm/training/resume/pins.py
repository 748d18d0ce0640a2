"""Pins a run's Hub commits, which could otherwise drift between its attempts."""

from collections.abc import Mapping
from functools import partial

from raylm.config.base import BaseConfig
from raylm.config.data import SourceConfig
from raylm.config.rollout import RewardConfig
from raylm.config.train import TrainConfig
from raylm.data.sources.resolve import SourceFile, list_files
from raylm.models.files.folder import has_vision_tower
from raylm.models.files.hub_snapshot import resolve_commit
from raylm.storage.hub_files import get_commit


class HubPins:
    """Resolves each Hub branch or tag only once in a run's life, like a lock file."""

    def __init__(self, commits: Mapping[str, str]) -> None:
        """Starts from the commits that the resumed attempt recorded in `Attempt.commits`."""
        self.commits = dict(commits)

    def pin_datasets(
        self, sources: tuple[SourceConfig, ...], setting: str, config: TrainConfig
    ) -> tuple[tuple[SourceConfig, ...], tuple[SourceFile, ...]]:
        """Returns the datasets with their revisions pinned to commits, along with their files.

        Raises:
            DataError: A file is missing, unreadable or listed twice, or a dataset's settings don't match its files.
        """
        model = config.model
        accepts_images = partial(has_vision_tower, model.path, self._look_up(model.path, model.revision))
        by_line = config.objective.is_online
        files = list_files(self.apply(sources), setting, by_line=by_line, accepts_images=accepts_images)
        for file in files:
            source = sources[file.source]
            self._record(source.path, source.revision, get_commit(file.path))
        return self.apply(sources), tuple(files)

    def pin_models(self, config: TrainConfig) -> TrainConfig:
        """Returns the configuration with commits as the revisions of the policy, the teacher and reward models."""
        model = config.model
        objective = config.objective
        sections: dict[str, BaseConfig] = {
            "model": model.model_copy(update={"revision": self._resolve_model(model.path, model.revision)})
        }
        if objective.teacher:
            commit = self._resolve_model(objective.teacher, objective.teacher_revision)
            sections["objective"] = objective.model_copy(update={"teacher_revision": commit})
        if config.rollout:
            rewards = tuple(map(self._pin_reward, config.rollout.rewards))
            sections["rollout"] = config.rollout.model_copy(update={"rewards": rewards})
        return config.model_copy(update=sections)

    def apply(self, sources: tuple[SourceConfig, ...]) -> tuple[SourceConfig, ...]:
        """Returns the datasets with the commits that are already pinned."""
        return tuple(one.model_copy(update={"revision": self._look_up(one.path, one.revision)}) for one in sources)

    def _pin_reward(self, source: RewardConfig) -> RewardConfig:
        if source.is_function:
            return source
        commit = self._resolve_model(source.path, source.revision)
        return source.model_copy(update={"revision": commit})

    def _resolve_model(self, path: str, revision: str | None) -> str | None:
        commit = resolve_commit(path, self._look_up(path, revision))
        self._record(path, revision, commit)
        return commit

    def _look_up(self, path: str, revision: str | None) -> str | None:
        return self.commits.get(f"{path}@{revision or 'main'}", revision)

    def _record(self, path: str, revision: str | None, commit: str | None) -> None:
        if commit and commit != revision:
            self.commits[f"{path}@{revision or 'main'}"] = commit
