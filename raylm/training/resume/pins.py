"""Pins a run's Hub commits, which could otherwise drift between its attempts."""

from collections.abc import Mapping

from raylm.config.data import SourceConfig
from raylm.config.rollout import RewardConfig
from raylm.config.train import TrainConfig
from raylm.data.dataset import FileDataset, Use, open_dataset
from raylm.data.tokenization.source import TokenizerSource
from raylm.models.files.hub_snapshot import resolve_commit
from raylm.storage.hub_files import get_commit


class HubPins:
    """Resolves each Hub branch or tag only once in a run's life, like a lock file.

    Args:
        commits: The commits that are already pinned, such as a resumed run's `Attempt.commits`.
    """

    def __init__(self, commits: Mapping[str, str]) -> None:
        self.commits = dict(commits)

    def open_dataset(self, sources: tuple[SourceConfig, ...], setting: str, config: TrainConfig) -> FileDataset:
        """Opens a run's datasets, and pins their revisions to commits.

        Raises:
            DataError: A file is missing, unreadable or listed twice, or a dataset's settings don't match its files.
        """
        path = config.model.path
        model = TokenizerSource(path, path, self._look_up(path, config.model.revision))
        use = Use.PROMPTS if config.objective.is_online else Use.EXAMPLES
        dataset = open_dataset(self.apply(sources), use, setting, config=config.data, model=model)
        for file in dataset.files:
            source = sources[file.source]
            self._record(source.path, source.revision, get_commit(file.path))
        return dataset.copy_with(sources=self.apply(sources))

    def pin_models(self, config: TrainConfig) -> TrainConfig:
        """Returns the configuration with commits as the revisions of the policy, the teacher and reward models."""
        model = config.model
        objective = config.objective
        pins: dict[str, object] = {"model.revision": self._resolve_model(model.path, model.revision)}
        if objective.teacher:
            pins["objective.teacher_revision"] = self._resolve_model(objective.teacher, objective.teacher_revision)
        if config.rollout:
            pins["rollout.rewards"] = tuple(map(self._pin_reward, config.rollout.rewards))
        return config.replace(pins)

    def apply(self, sources: tuple[SourceConfig, ...]) -> tuple[SourceConfig, ...]:
        """Returns the datasets with the commits that are already pinned."""
        return tuple(one.replace({"revision": self._look_up(one.path, one.revision)}) for one in sources)

    def _pin_reward(self, source: RewardConfig) -> RewardConfig:
        if source.is_function:
            return source
        return source.replace({"revision": self._resolve_model(source.path, source.revision)})

    def _resolve_model(self, path: str, revision: str | None) -> str | None:
        commit = resolve_commit(path, self._look_up(path, revision))
        self._record(path, revision, commit)
        return commit

    def _look_up(self, path: str, revision: str | None) -> str | None:
        return self.commits.get(f"{path}@{revision or 'main'}", revision)

    def _record(self, path: str, revision: str | None, commit: str | None) -> None:
        if commit and commit != revision:
            self.commits[f"{path}@{revision or 'main'}"] = commit
