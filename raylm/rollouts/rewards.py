"""Scores rollouts with reward functions and reward models.

Functions use TRL's signature: `f(prompts, completions, **columns)` returns one number per completion. They run in Ray
actors, so an error, crash or infinite loop can't take down training. Each call scores one prompt's rollouts, so a
failure affects only that prompt. See scores.py for how unscored rollouts are handled.

Functions run in the main thread because some, such as math-verify, use signals. If scoring a generation batch is slow,
more processes start, which helps functions that wait on a server. A fast function stays in one process, along with its
global variables.
"""

import asyncio
import inspect
import itertools
import json
import logging
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass, replace
from functools import cached_property
from queue import SimpleQueue
from typing import IO, TYPE_CHECKING, Any

from raylm.config.rollout import RewardConfig, RolloutConfig
from raylm.console.worker_log import log_actor_to_events
from raylm.data.formats.reasoning import ReasoningMarkers
from raylm.data.formats.tool_calls import format_calls
from raylm.data.prompts import get_offered_tools, get_reward_columns
from raylm.errors import RaylmError, first_line
from raylm.rollouts.agents.protocol import AgentOutcome
from raylm.rollouts.groups import RolloutGroup, TrainerState, remove_reasoning, to_turns
from raylm.rollouts.scores import Score, Status, add_scores, read_score
from raylm.runs.events import Send
from raylm.user_code.imports import describe_error, load_function

if TYPE_CHECKING:
    from ray import ObjectRef
    from ray.actor import ActorHandle

    from raylm.rollouts.model_scorer import ModelScorer

logger = logging.getLogger(__name__)

_MAX_PROCESSES = 16
"""Maximum number of processes of a function."""
_PATIENCE_S = 1.0
"""Time after which another process starts if calls are waiting."""


@dataclass(frozen=True, slots=True)
class CombinedScore:
    """The score of a rollout, and the reward of each source (NaN if it gave none). An agent is the last source."""

    score: Score
    by_source: list[float]


class FunctionScorer:
    """Scores completions with one function. Runs in a Ray actor."""

    def __init__(self, path: str, markers: Sequence[ReasoningMarkers] = ()) -> None:
        self._markers = markers
        self._function = load_function(path)
        self._loop = asyncio.Runner()
        parameters = inspect.signature(self._function).parameters.values()
        has_kwargs = any(parameter.kind == parameter.VAR_KEYWORD for parameter in parameters)
        self._parameters = {parameter.name for parameter in parameters}
        self._names = None if has_kwargs else self._parameters

    def score(self, group: RolloutGroup, state: TrainerState | None = None) -> list[Score]:
        """Returns a score for each of a prompt's completions. Outside training, `state` is None."""
        count = len(group.completions)
        try:
            values = self._call(group, state)
            if isinstance(values, Iterable) and not isinstance(values, str | bytes | Mapping | Set):
                values = list(values)
                if len(values) == count:
                    return [read_score(value) for value in values]
            problem = f"returned {values!r:.80} instead of {count} numbers"
        except BaseException as error:  # the user's code may raise anything
            problem = describe_error(error)
        return [Score(Status.FAILED, problem=problem)] * count

    def _call(self, group: RolloutGroup, state: TrainerState | None) -> Any:
        row: Mapping[str, Any] = json.loads(group.row)
        prompt = row["prompt"]
        count = len(group.completions)
        completions = to_turns(group.completions) if isinstance(prompt, list) else list(group.completions)
        arguments: dict[str, Any] = {key: [value] * count for key, value in get_reward_columns(row).items()}
        arguments |= {"prompts": [prompt] * count, "completions": completions}
        if group.token_ids is not None:
            arguments["completion_ids"] = list(group.token_ids)
        if state is not None:
            arguments["trainer_state"] = state
        if self._names is None or "final_answers" in self._names:
            last_turns = [remove_reasoning(turns, self._markers)[-1] for turns in to_turns(group.completions)]
            arguments.setdefault("final_answers", [turn["content"] for turn in last_turns])
        calls = group.calls or [None] * count
        is_named = "tool_calls" in self._parameters
        if any(calls) or (is_named and not get_offered_tools(row)):  # unreadable calls mustn't look like no calls
            arguments.setdefault("tool_calls", [format_calls(each.tool_calls) if each else [] for each in calls])
        if self._names is not None:
            arguments = {key: value for key, value in arguments.items() if key in self._names}
        values = self._function(**arguments)
        return self._loop.run(values) if inspect.iscoroutine(values) else values


class _ScorerActor:
    """A scorer in a Ray actor. It is not loaded in `__init__`, because Ray keeps only the text of an error there."""

    _scorer: "FunctionScorer | ModelScorer"

    def load(self, source: RewardConfig, markers: Sequence[ReasoningMarkers], send: Send | None) -> str:
        """Returns why the source cannot be loaded, or an empty text."""
        if send:
            log_actor_to_events(send, source.path)
        try:
            if source.is_function:
                self._scorer = FunctionScorer(source.path, markers)
            else:
                from raylm.rollouts.model_scorer import ModelScorer

                self._scorer = ModelScorer(source, markers, use_gpu=source.num_gpus > 0)
        except RaylmError as error:
            return f"failed in its process: {error.problem} {error.remedy}".rstrip(". ")
        except BaseException as error:  # the user's code may raise anything
            return f"{describe_error(error)} while loading"
        return ""

    def score(self, group: RolloutGroup, state: TrainerState | None) -> tuple[list[Score], str]:
        """Returns a group's scores and whatever the source printed, which would otherwise stay in Ray's logs."""
        self._output.seek(0)
        self._output.truncate()
        with redirect_stdout(self._output), redirect_stderr(self._output):
            scores = self._scorer.score(group, state)
        self._output.seek(0)
        return scores, self._output.read().rstrip()

    @cached_property
    def _output(self) -> IO[str]:
        """A real file, because the user's code may pass `sys.stdout` to a subprocess or keep it in a log handler."""
        return tempfile.TemporaryFile("w+", encoding="utf-8", errors="replace")


@dataclass(eq=False, slots=True)
class _Process:
    """A process of a reward source."""

    actor: "ActorHandle"
    """A _ScorerActor."""
    loaded: "ObjectRef[str]"
    """Reference to the result of its `load`."""
    load_problem: str = ""
    """Why loading has failed; empty until then."""

    def wait_until_loaded(self) -> None:
        """Sets `load_problem` and ends the actor if the source cannot be loaded."""
        import ray

        try:
            self.load_problem = self.load_problem or ray.get(self.loaded)
        except ray.exceptions.RayError:
            self.load_problem = "crashed while loading, possibly out of memory (OOM)"
        if self.load_problem:
            ray.kill(self.actor)


class ScorerPool:
    """A reward source's process pool. If loading fails, the next `score` call retries."""

    def __init__(
        self, source: RewardConfig, timeout_s: float, markers: Sequence[ReasoningMarkers], send: Send | None
    ) -> None:
        self._source = source
        self._timeout_s = timeout_s
        self._markers = markers
        self._send = send
        self._processes: list[_Process] = []
        self._free = SimpleQueue[_Process]()
        self._lock = threading.Lock()
        self._has_failed_to_load = False
        self._start()

    def score(
        self, groups: Sequence[RolloutGroup], state: TrainerState | None, on_call: Callable[[], None]
    ) -> list[list[Score]]:
        """Returns each group's scores from `FunctionScorer.score`, calling `on_call` whenever a group finishes."""
        import ray

        with self._lock:
            self._has_failed_to_load = False
            if all(process.load_problem for process in self._processes):
                self._start()
        limit = _MAX_PROCESSES if self._source.is_function and not self._source.resources else 1
        ray.wait([self._loaded])
        with ThreadPoolExecutor(limit) as pool:
            calls = [pool.submit(self._score_group, group, state) for group in groups]
            for call in calls:
                call.add_done_callback(lambda _: on_call())
            while waiting := wait(calls, _PATIENCE_S).not_done:
                with self._lock:
                    num_wanted = 1 if self._has_failed_to_load else min(len(waiting), limit)
                    if len(self._processes) < num_wanted and ray.wait([self._loaded], timeout=0)[0]:
                        self._start()
        return [[_add_source_name(score, self._source.path) for score in call.result()] for call in calls]

    def close(self) -> None:
        """Ends the processes, even if a function hangs."""
        import ray

        for process in list(self._processes):
            ray.kill(process.actor)

    def _start(self) -> None:
        import ray

        options = {"num_cpus": 0, "num_gpus": self._source.reserved_gpus, **self._source.placement.to_options()}
        actor = ray.remote(scheduling_strategy="DEFAULT", **options)(_ScorerActor).remote()  # not on a trial's bundle
        self._loaded = actor.load.remote(self._source, self._markers, self._send)
        process = _Process(actor, self._loaded)
        self._processes.append(process)
        self._free.put(process)

    def _take_process(self) -> _Process:
        """Waits for a free process. It has a `load_problem` only if there is no other one."""
        while True:
            process = self._free.get()
            process.wait_until_loaded()  # the time limit does not include loading
            if not process.load_problem:
                return process
            with self._lock:
                self._has_failed_to_load = True
                if len(self._processes) == 1:
                    return process
                self._processes.remove(process)

    def _score_group(self, group: RolloutGroup, state: TrainerState | None) -> list[Score]:
        """Makes a call in a free process. If it crashes or takes too long, all its rollouts have failed."""
        import ray

        if not group.completions:
            return []
        process = self._take_process()
        problem = process.load_problem
        try:
            if not problem:
                scores, printed = ray.get(process.actor.score.remote(group, state), timeout=self._timeout_s)
                if printed:
                    logger.info("%s", printed)
                return list(scores)
        except ray.exceptions.RayTaskError as error:  # of a reward model, such as a lack of memory
            problem = f"raised {type(error.cause).__name__}: {first_line(error.cause)}"
        except ray.exceptions.RayError as error:
            with self._lock:
                self._processes.remove(process)
            ray.kill(process.actor)
            is_late = isinstance(error, ray.exceptions.GetTimeoutError)
            problem = f"did not return within {self._timeout_s:g} s" if is_late else "crashed its process"
        finally:
            if process in self._processes:
                self._free.put(process)
        return [Score(Status.FAILED, problem=problem)] * len(group.completions)


class CombinedRewards:
    """The weighted sum of all reward sources."""

    def __init__(
        self, config: RolloutConfig, markers: Sequence[ReasoningMarkers] = (), *, send: Send | None = None
    ) -> None:
        """Creates a scorer pool for each reward source.

        Args:
            markers: The policy's thinking markers (see data/formats/reasoning.py).
            send: Gets the sources' warnings.
        """
        self._config = config
        self._scorers = [ScorerPool(source, config.reward_timeout_s, markers, send) for source in config.rewards]
        self._agent_setting = "rollout.agent" if config.agent else "rollout.environment"

    def score(
        self,
        groups: Sequence[RolloutGroup],
        state: TrainerState | None = None,
        on_progress: Callable[[str], None] = lambda progress: None,
    ) -> list[list[CombinedScore]]:
        """Scores every rollout in every group, and logs errors. An agent's or environment's reward counts as one more
        source. Failed conversations aren't sent to the other sources.

        Args:
            state: None outside training.
            on_progress: Called with texts such as `rewards 3 of 16`.
        """
        complete = [_drop_failed(group) for group in groups]
        num_done = itertools.count(1)

        def on_call() -> None:
            on_progress(f"rewards {next(num_done)} of {len(groups) * len(self._scorers)}")

        with ThreadPoolExecutor(max(1, len(self._scorers))) as pool:
            results = list(pool.map(lambda scorers: scorers.score(complete, state, on_call), self._scorers))
        problems = Counter[str]()
        combined_scores = [
            self._combine(group, [result[index] for result in results], problems) for index, group in enumerate(groups)
        ]
        for problem, count in problems.items():
            logger.warning("%s (%d of %d rollouts)", problem, count, sum(map(len, combined_scores)))
        return combined_scores

    def close(self) -> None:
        """Ends the processes of all sources, even if a function hangs."""
        for scorers in self._scorers:
            scorers.close()

    def _combine(
        self, group: RolloutGroup, by_source: Sequence[Sequence[Score]], problems: Counter[str]
    ) -> list[CombinedScore]:
        """Returns the combined scores of a group.

        Args:
            by_source: For each source, the scores of the rollouts that have not failed.
            problems: Gets the number of rollouts with each problem.
        """
        weights = [source.weight for source in self._config.rewards]
        if group.outcomes:
            weights.append(1.0)
        remaining = [iter(scores) for scores in by_source]
        combined_scores = []
        for _, outcome in itertools.zip_longest(group.completions, group.outcomes):
            if outcome and outcome.has_failed:
                scores = [Score(Status.NO_OPINION)] * len(by_source)
            else:
                scores = [next(source) for source in remaining]
            if outcome:
                scores.append(_add_source_name(_score_outcome(outcome), self._agent_setting))
            if outcome and outcome.problem and not outcome.has_failed:  # such as a tool that raised an error
                problems[f"{self._agent_setting}: {outcome.problem}"] += 1
            total = add_scores(scores, weights)
            problems.update({score.problem for score in (*scores, total) if score.is_error})
            combined_scores.append(CombinedScore(total, [score.reward for score in scores]))
        return combined_scores


def _score_outcome(outcome: AgentOutcome) -> Score:
    """Returns the score that an agent or environment has given its conversation."""
    return Score(Status.FAILED, problem=outcome.problem) if outcome.has_failed else read_score(outcome.reward)


def _add_source_name(score: Score, name: str) -> Score:
    return score if score.status == Status.SCORED else replace(score, problem=f"{name} {score.problem}")


def _drop_failed(group: RolloutGroup) -> RolloutGroup:
    """Removes the conversations that have failed. A function may raise an error for them, which would fail all."""
    if not group.outcomes:
        return group
    is_kept = [not outcome.has_failed for outcome in group.outcomes]
    token_ids = group.token_ids and list(itertools.compress(group.token_ids, is_kept))
    calls = list(itertools.compress(group.calls, is_kept))
    return RolloutGroup(group.row, list(itertools.compress(group.completions, is_kept)), token_ids, calls=calls)
