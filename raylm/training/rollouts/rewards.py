"""Calls reward functions and reward models on generated answers.

Functions have the signature of TRL's: `f(prompts, completions, **columns)` returns a number for each completion. They
run in Ray actors, so an error, a crash or an endless loop cannot harm the training. Each call rates the answers to one
prompt, so a failed call costs only these answers.

Functions run in the main thread, because some use signals, such as math-verify. If the calls of a round take long, more
processes start, for functions that wait for a server. A quick function keeps its global variables in one process.
"""

import asyncio
import inspect
import json
import logging
import math
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import numpy as np

from raylm.config.data import DataSection, SourceSection
from raylm.config.rollout import RewardSection, RolloutSection
from raylm.config.sections import ModelSection
from raylm.data.content import PromptUse
from raylm.data.encode import Encoder, Tokens
from raylm.data.formats import ParsedRow
from raylm.data.schema import RowProblem
from raylm.data.sources import SourceFile
from raylm.data.store import TokenizerSource, row_tokenizer
from raylm.errors import ConfigError, ModelError
from raylm.models.folder import as_folder, exported_model, has_score_head
from raylm.training.rollouts.environments import load_environment
from raylm.training.rollouts.programs import Outcome, load_program
from raylm.training.user_code import describe_error, load_function

logger = logging.getLogger(__name__)

_MAX_PROCESSES, _PATIENCE_S = 16, 1.0
"""Maximum number of processes of a function, and the time after which another one starts if calls wait."""

_ROUNDS = 8  # to which `max_unscored_share` applies
_MAX_REWARD = 1e30
"""Larger rewards would be infinite in fp32."""

Answers = Sequence[str | list[dict[str, Any]]]
"""The answers to a prompt: their texts, or the messages of several turns."""


def is_function(path: str) -> bool:
    """Whether a reward source is a function, not a reward model."""
    return ":" in path and "://" not in path


def check_rewards(section: RolloutSection) -> None:
    """Raises ConfigError for functions that cannot be loaded, and ModelError for models without a score head."""
    from raylm.models.load import load_config

    if section.replay and not any(Path(section.replay).glob("rounds/round-*")):
        raise ConfigError("rollout.replay", f"{section.replay} has no recorded rounds.", "Give an online run.")
    for source in section.rewards:
        if is_function(source.path):
            load_function(source.path)
        elif not has_score_head(load_config(ModelSection(path=exported_model(source.path))).architectures):
            raise ModelError(source.path, "is not a reward model.", "Train one with objective.name=reward.")
    if section.converses:
        load_program(section)
    if section.environment and not section.rewards:
        environment, _ = load_environment(section.environment)
        if isinstance(environment, type) and not hasattr(environment, "get_reward"):
            problem = "has no method get_reward, and rollout.rewards is not set, so answers have no reward."
            raise ConfigError("rollout.environment", f"{section.environment} {problem}")


def check_arguments(section: RolloutSection, row: str) -> None:
    """Raises ConfigError for a reward function that needs an argument that the dataset does not have. row: JSON text of
    the first prompt (data/online_prompts.py)."""
    columns = json.loads(row)["columns"]
    for source in filter(lambda source: is_function(source.path), section.rewards):
        parameters = inspect.signature(load_function(source.path)).parameters.values()
        names = [one.name for one in parameters if one.kind not in (one.VAR_KEYWORD, one.VAR_POSITIONAL)]
        needed = [one.name for one in parameters if one.name in names and one.default is one.empty]
        missing = [name for name in needed if name not in ("prompts", "completions", *columns)]
        if missing:
            raise ConfigError(
                "rollout.rewards",
                f"{source.path} has the argument {missing[0]}, but the dataset has no such column.",
                f"Available: prompts, completions, {', '.join(columns)}.",
            )


def prompt_use(section: RolloutSection) -> PromptUse:
    """Returns which columns of the dataset the reward functions, the environment or the agent get."""
    functions = [load_function(source.path) for source in section.rewards if is_function(source.path)]
    parameters = [parameter for function in functions for parameter in inspect.signature(function).parameters.values()]
    if section.converses or any(parameter.kind == parameter.VAR_KEYWORD for parameter in parameters):
        return PromptUse(None)
    return PromptUse(frozenset(parameter.name for parameter in parameters))


class FunctionScorer:
    """Rates answers with one function. Runs in a Ray actor."""

    def __init__(self, path: str) -> None:
        self._function, self._loop = load_function(path), asyncio.Runner()
        parameters = inspect.signature(self._function).parameters.values()
        self._names = None if any(one.kind == one.VAR_KEYWORD for one in parameters) else {p.name for p in parameters}

    def score(self, row: str, answers: Answers) -> tuple[list[float], str]:
        """Returns the rewards of the answers to a prompt, NaN for those without one, and why they have none. row: the
        prompt, see data/online_prompts.py."""
        values, problem = [math.nan] * len(answers), "returned no number"
        try:
            found = self._call(row, answers)
            if hasattr(found, "__len__") and len(found) == len(answers):
                values = [math.nan if one is None or not abs(one) < _MAX_REWARD else float(one) for one in found]
            else:
                problem = f"returned {found!r:.80} instead of {len(answers)} numbers"
        except Exception as error:  # the user's code may raise anything
            problem = describe_error(error)
        return values, problem

    def _call(self, row: str, answers: Answers) -> Any:
        loaded: Mapping[str, Any] = json.loads(row)
        prompt, count = loaded["prompt"], len(answers)
        completions = _as_turns(answers) if isinstance(prompt, list) else list(answers)
        arguments = {key: [value] * count for key, value in loaded["columns"].items()}
        arguments |= {"prompts": [prompt] * count, "completions": completions}
        if self._names is not None:
            arguments = {key: value for key, value in arguments.items() if key in self._names}
        values = self._function(**arguments)
        return self._loop.run(values) if inspect.iscoroutine(values) else values


def _as_turns(answers: Answers) -> list[Any]:
    """Returns the messages of each answer."""
    return [[{"role": "assistant", "content": one}] if isinstance(one, str) else one for one in answers]


class ModelScorer:
    """Rates answers with a reward model. Runs in a Ray actor."""

    def __init__(self, path: str, *, use_gpu: bool) -> None:
        import torch

        from raylm.training.reward_model import RewardModel

        folder = as_folder(exported_model(path))
        source = TokenizerSource(folder, path)
        tokenizer = source.load()
        self._rows = row_tokenizer(
            [SourceFile(path)], DataSection(train=(SourceSection(path=path),)), source, tokenizer, text_only=True
        )
        self._encoder = Encoder(tokenizer)
        self._model = RewardModel(folder, path, torch.device("cuda" if use_gpu else "cpu"))

    def score(self, row: str, answers: Answers) -> tuple[list[float], str]:
        """See FunctionScorer."""
        loaded = json.loads(row)
        prompt = loaded["prompt"]
        messages = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
        asked = loaded.get("asked", {"messages": messages})
        encoded: list[Tokens | RowProblem] = []
        for turns in _as_turns(answers):
            conversation = {**asked, "messages": [*asked["messages"], *turns]}
            rendering = self._rows.render(ParsedRow("conversation", conversation), 0)
            encoded += self._encoder.encode(rendering.sequences[-1:])
        scores = iter(self._model.scores([one for one in encoded if isinstance(one, Tokens)]))
        values = [math.nan if isinstance(one, RowProblem) else next(scores) for one in encoded]
        return values, next((str(one) for one in encoded if isinstance(one, RowProblem)), "")


class Scorers:
    """The processes of a reward source."""

    def __init__(self, source: RewardSection, timeout_s: float) -> None:
        self._source, self._timeout_s = source, timeout_s
        self._free, self.actors = SimpleQueue[Any](), list[Any]()
        self._start()

    def _start(self) -> None:
        import ray

        path, num_gpus = self._source.path, self._source.num_gpus
        if is_function(path):
            actor = ray.remote(num_cpus=0)(FunctionScorer).remote(path)
        else:
            actor = ray.remote(num_cpus=0, num_gpus=num_gpus)(ModelScorer).remote(path, use_gpu=num_gpus > 0)
        self.actors.append(actor)
        self._free.put(actor)
        self._loaded = actor.__ray_ready__.remote()

    def score(self, groups: Sequence[tuple[str, Answers]]) -> list[tuple[list[float], str]]:
        """Returns the result of FunctionScorer.score for each prompt with its answers."""
        import ray

        limit = _MAX_PROCESSES if is_function(self._source.path) else 1
        ray.wait([self._loaded])
        with ThreadPoolExecutor(limit) as pool:
            calls = [pool.submit(self._rate, *group) for group in groups]
            while waiting := wait(calls, _PATIENCE_S).not_done:
                if len(self.actors) < min(len(waiting), limit) and ray.wait([self._loaded], timeout=0)[0]:
                    self._start()
        return [call.result() for call in calls]

    def _rate(self, row: str, answers: Answers) -> tuple[list[float], str]:
        """Makes a call in a free process. If it crashes or takes too long, its answers have no reward."""
        import ray

        actor = self._free.get()
        try:
            ray.get(actor.__ray_ready__.remote())  # the time limit does not include loading
            return ray.get(actor.score.remote(row, answers), timeout=self._timeout_s)
        except (ray.exceptions.GetTimeoutError, ray.exceptions.RayActorError) as error:
            self.actors.remove(actor)
            ray.kill(actor)
            is_late = isinstance(error, ray.exceptions.GetTimeoutError)
            problem = f"did not return within {self._timeout_s:g} s" if is_late else "crashed its process"
            return [math.nan] * len(answers), problem
        finally:
            if actor in self.actors:
                self._free.put(actor)


class Rewards:
    """The weighted sum of all reward sources."""

    def __init__(self, section: RolloutSection) -> None:
        self._section = section
        self._scorers = [Scorers(source, section.reward_timeout_s) for source in section.rewards]
        self._unscored: deque[float] = deque(maxlen=_ROUNDS)

    def score(
        self, groups: Sequence[tuple[str, Answers]], outcomes: Sequence[Outcome] = ()
    ) -> tuple[np.ndarray, np.ndarray]:
        """Returns the rewards of all answers, (answers,), and those of each source, (answers, sources). NaN: no reward.

        outcomes: of the programs that talked to the model, for each answer. Their rewards are another source. If a
        source has no reward for an answer, the others count, but a failed program has no reward. Raises ConfigError if
        no answer has a reward, or if more than `max_unscored_share` of the last rounds have none, but not because of a
        single call.
        """
        if not (self._scorers or outcomes):
            count = sum(len(answers) for _, answers in groups)
            return np.full(count, np.nan), np.zeros((count, 0))
        with ThreadPoolExecutor(max(1, len(self._scorers))) as pool:
            results = list(pool.map(lambda scorer: scorer.score(groups), self._scorers))
        columns, problems = [], Counter[str]()
        for source, calls in zip(self._section.rewards, results, strict=True):
            columns.append(np.array([value for values, _ in calls for value in values], np.float64))
            for values, problem in calls:
                problems[f"rollout.rewards: {source.path} {problem}"] += sum(map(math.isnan, values))
        weights = [source.weight for source in self._section.rewards]
        if outcomes:
            columns.append(np.array([math.nan if one.reward is None else one.reward for one in outcomes]))
            weights.append(1.0)
            name = "rollout.agent" if self._section.agent else "rollout.environment"
            problems += Counter(f"{name}: {one.problem}" for one in outcomes if one.problem)
        by_source = np.stack(columns, axis=1)
        total = np.where(np.isfinite(by_source), by_source * weights, 0.0).sum(1)
        total[~np.isfinite(by_source).any(1)] = np.nan
        total[[place for place, one in enumerate(outcomes) if one.has_failed]] = np.nan
        if not self._scorers:
            silent = sum(not one.problem for one, value in zip(outcomes, total, strict=True) if math.isnan(value))
            problems[f"{name} returned no reward, and rollout.rewards is not set"] = silent
        self._report(+problems, np.isnan(total), len(groups))
        return total, by_source

    def close(self) -> None:
        """Ends the processes of all sources, even if a function hangs."""
        import ray

        for actor in [actor for scorers in self._scorers for actor in scorers.actors]:
            ray.kill(actor)

    def _report(self, problems: Counter[str], is_unscored: np.ndarray, num_calls: int) -> None:
        unscored, count, limit = int(is_unscored.sum()), len(is_unscored), self._section.max_unscored_share
        for problem, number in problems.items():
            logger.warning("%s (%d of %d answers)", problem, number, count)
        self._unscored.append(unscored / count)
        allowed = max(limit * _ROUNDS, 1 / num_calls) if limit else 0.0
        if unscored and (sum(self._unscored) > allowed or (unscored == count and num_calls > 1)):
            text = f"{unscored} of {count} answers have no reward; rollout.max_unscored_share={limit:g} is the limit."
            remedy = "Fix the program, or raise the limit. Then continue with training.resume=auto."
            where = "rollout.rewards" if self._scorers else "rollout"
            raise ConfigError(where, " ".join((text, *(f"{one}." for one in [*problems][:1]))), remedy)
