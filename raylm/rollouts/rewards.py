"""Calls reward functions and reward models on generated answers.

Functions have the signature of TRL's: `f(prompts, completions, **columns)` returns a number for each completion. They
run in Ray actors, so an error, a crash or an endless loop cannot harm the training. Each call rates the answers to one
prompt, so a failed call costs only these answers. scores.py has the rules for answers without a reward.

Functions run in the main thread, because some use signals, such as math-verify. If the calls of a round take long, more
processes start, for functions that wait for a server. A quick function keeps its global variables in one process.
"""

import asyncio
import inspect
import itertools
import json
import logging
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, replace
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from raylm.config.data import DataConfig, SourceConfig
from raylm.config.rollout import RewardConfig, RolloutConfig
from raylm.data.formats.content import PromptUse
from raylm.data.formats.parse import ParsedRow
from raylm.data.schema import RowProblem
from raylm.data.sources.resolve import SourceFile
from raylm.data.templates.reasoning import ReasoningMarkers, split_reasoning
from raylm.data.tokenization.encoder import TokenSequence
from raylm.data.tokenization.pipeline import build_row_tokenizer
from raylm.errors import ConfigError, RaylmError, first_line
from raylm.rollouts.agents.runner import AgentInfo, AgentOutcome, inspect_agent
from raylm.rollouts.scores import Score, Status, add_scores, read_score
from raylm.runs.worker_log import log_actor_to_events
from raylm.utils.imports import describe_error, load_function

logger = logging.getLogger(__name__)

_MAX_PROCESSES, _PATIENCE_S = 16, 1.0
"""Maximum number of processes of a function, and the time after which another one starts if calls wait."""

_NOT_PASSED = {
    "environments": "each environment is in the process of its conversation. Return the reward from its get_reward",
    "log_extra": "reward functions cannot add columns to the recorded answers",
    "log_metric": "reward functions cannot add metrics",
}
"""Arguments that TRL passes to reward functions and raylm does not -> the reason."""

Answers = Sequence[str | list[dict[str, Any]]]
"""The answers to a prompt: their texts, or the messages of several turns."""


@dataclass(frozen=True, slots=True)
class RolloutGroup:
    """The answers to a prompt.

    row: the prompt, see data/tokenization/prompts.py. token_ids: the sampled tokens of each answer, None if they are
    unknown. outcomes: how the program of each answer ended, empty without a program.
    """

    row: str
    answers: Answers
    token_ids: Sequence[list[int]] | None = None
    outcomes: Sequence[AgentOutcome] = ()


@dataclass(frozen=True, slots=True)
class TrainerState:
    """The argument `trainer_state` of reward functions, with the names of transformers.

    global_step: number of steps before the round or the evaluation. max_steps: number of steps of the run.
    """

    global_step: int
    max_steps: int


@dataclass(frozen=True, slots=True)
class CombinedScore:
    """The score of an answer, and the reward of each source: NaN if it gave none. A program is the last source."""

    score: Score
    by_source: list[float]


def check_rewards(section: RolloutConfig, *, needs_rewards: bool = True) -> AgentInfo:
    """Raises ConfigError for functions that cannot be loaded, and ModelError for models without a score head.

    needs_rewards: see `ObjectiveConfig.needs_rewards`.
    Returns what the import of the agent or environment has shown. It takes seconds, so callers do not repeat it.
    """
    from raylm.objectives.load import check_model_use
    from raylm.objectives.roles import make_reward_model_use

    if section.replay and not any(Path(section.replay).glob("rollouts/batch-*")):
        raise ConfigError("rollout.replay", f"{section.replay} has no recorded rounds.", "Give an online run.")
    for source in section.rewards:
        if source.is_function:
            load_function(source.path)
        else:
            check_model_use(make_reward_model_use(source))
    program = inspect_agent(section) if section.is_multi_turn else AgentInfo()
    if needs_rewards and program.lacks_reward and not section.rewards:
        problem = "has no method get_reward, and rollout.rewards is not set, so answers have no reward."
        raise ConfigError("rollout.environment", f"{section.environment} {problem}")
    return program


def check_reward_arguments(section: RolloutConfig, row: str, unavailable: Mapping[str, str] | None = None) -> None:
    """Raises ConfigError for a reward function that needs an argument that it would not get. Warns if an argument of
    TRL keeps its default value.

    row: JSON text of the first prompt (data/tokenization/prompts.py). unavailable: arguments that a training has and
    the caller does not -> the reason.
    """
    columns = json.loads(row)["columns"]
    reasons = {**_NOT_PASSED, **(unavailable or {})}
    passed = [
        name
        for name in ("prompts", "completions", "final_answers", "completion_ids", "trainer_state")
        if name not in reasons
    ]
    available = [*passed, *columns]
    for source in filter(lambda source: source.is_function, section.rewards):
        for name, parameter in inspect.signature(load_function(source.path)).parameters.items():
            if name in available or parameter.kind in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL):
                continue
            if parameter.default is parameter.empty:
                reason = f"it is not passed: {reasons[name]}" if name in reasons else "the dataset has no such column"
                problem = f"{source.path} has the argument {name}, but {reason}."
                raise ConfigError("rollout.rewards", problem, f"Available: {', '.join(available)}.")
            if name in reasons:
                logger.warning("The argument %s of %s keeps its default value: %s.", name, source.path, reasons[name])


def find_prompt_use(section: RolloutConfig, *, agent_ignores_columns: bool = False) -> PromptUse:
    """Returns which columns of the dataset the reward functions, the environment or the agent get.

    agent_ignores_columns: see `AgentInfo.ignores_columns`.
    """
    if section.is_multi_turn and not agent_ignores_columns:
        return PromptUse(None)
    functions = [load_function(source.path) for source in section.rewards if source.is_function]
    parameters = [parameter for function in functions for parameter in inspect.signature(function).parameters.values()]
    names = frozenset(parameter.name for parameter in parameters if parameter.kind != parameter.VAR_KEYWORD)
    return PromptUse(names, has_kwargs=any(parameter.kind == parameter.VAR_KEYWORD for parameter in parameters))


class FunctionScorer:
    """Rates answers with one function. Runs in a Ray actor."""

    def __init__(self, path: str, markers: Sequence[ReasoningMarkers] = ()) -> None:
        self._markers = markers
        self._function = load_function(path)
        self._loop = asyncio.Runner()
        parameters = inspect.signature(self._function).parameters.values()
        self._names = None if any(one.kind == one.VAR_KEYWORD for one in parameters) else {p.name for p in parameters}

    def score(self, group: RolloutGroup, state: TrainerState | None = None) -> list[Score]:
        """Returns the score of each answer to a prompt. state: None outside of a training."""
        count = len(group.answers)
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
        loaded: Mapping[str, Any] = json.loads(group.row)
        answers = group.answers
        prompt = loaded["prompt"]
        count = len(answers)
        completions = _as_turns(answers) if isinstance(prompt, list) else list(answers)
        arguments: dict[str, Any] = {key: [value] * count for key, value in loaded["columns"].items()}
        arguments |= {"prompts": [prompt] * count, "completions": completions}
        if group.token_ids is not None:
            arguments["completion_ids"] = list(group.token_ids)
        if state is not None:
            arguments["trainer_state"] = state
        if self._names is None or "final_answers" in self._names:
            last_turns = [_without_reasoning(turns, self._markers)[-1] for turns in _as_turns(group.answers)]
            arguments.setdefault("final_answers", [turn["content"] for turn in last_turns])
        if self._names is not None:
            arguments = {key: value for key, value in arguments.items() if key in self._names}
        values = self._function(**arguments)
        return self._loop.run(values) if inspect.iscoroutine(values) else values


def _as_turns(answers: Answers) -> list[Any]:
    """Returns the messages of each answer."""
    return [[{"role": "assistant", "content": one}] if isinstance(one, str) else one for one in answers]


def _without_reasoning(turns: Sequence[Mapping[str, Any]], markers: Sequence[ReasoningMarkers]) -> list[dict[str, Any]]:
    """Returns the messages without the thinking in those of the model."""
    messages = [dict(turn) for turn in turns]
    for message in messages:
        if message.get("role") == "assistant" and isinstance(message.get("content"), str):
            message["content"] = split_reasoning(message["content"], markers).answer
    return messages


class ModelScorer:
    """Rates answers with a reward model. Runs in a Ray actor."""

    def __init__(self, section: RewardConfig, markers: Sequence[ReasoningMarkers] = (), *, use_gpu: bool) -> None:
        import torch

        from raylm.objectives.load import locate_tokenizer
        from raylm.objectives.reward_scoring import BoundedEncoder, RewardModel
        from raylm.objectives.roles import make_reward_model_use

        path = section.path
        use = make_reward_model_use(section)
        source = locate_tokenizer(use.config)
        tokenizer = source.load()
        self._rows = build_row_tokenizer(
            [SourceFile(path)], DataConfig(train=(SourceConfig(path=path),)), source, tokenizer, text_only=True
        )
        self._model = RewardModel(use, torch.device("cuda" if use_gpu else "cpu"))
        self._encoder = BoundedEncoder(tokenizer, self._model.max_seq_len)
        self._markers = markers

    def score(self, group: RolloutGroup, state: TrainerState | None = None) -> list[Score]:
        """See FunctionScorer."""
        loaded = json.loads(group.row)
        prompt = loaded["prompt"]
        messages = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
        asked = loaded.get("template_input", {"messages": messages})
        encoded: list[TokenSequence | RowProblem] = []
        for turns in _as_turns(group.answers):
            conversation = {**asked, "messages": [*asked["messages"], *_without_reasoning(turns, self._markers)]}
            rendering = self._rows.renderer.render(ParsedRow("conversation", conversation), 0)
            encoded += self._encoder.encode(rendering.sequences[-1:])
        scores = iter(self._model.score([one for one in encoded if isinstance(one, TokenSequence)]))
        return [
            read_score(next(scores))
            if isinstance(one, TokenSequence)
            else Score(Status.FAILED, problem=str(one).rstrip("."))
            for one in encoded
        ]


class _ScorerActor:
    """A scorer in a Ray actor. It is not loaded in `__init__`, because Ray keeps only the text of an error there."""

    _scorer: FunctionScorer | ModelScorer

    def load(self, source: RewardConfig, markers: Sequence[ReasoningMarkers], run_dir: Path | None) -> str:
        """Returns why the source cannot be loaded, or an empty text."""
        if run_dir:
            log_actor_to_events(run_dir, source.path)
        try:
            if source.is_function:
                self._scorer = FunctionScorer(source.path, markers)
            else:
                self._scorer = ModelScorer(source, markers, use_gpu=source.num_gpus > 0)
        except RaylmError as error:
            return f"failed in its process: {error.problem.rstrip('.')}"
        except BaseException as error:  # the user's code may raise anything
            return f"{describe_error(error)} while it was loaded"
        return ""

    def score(self, group: RolloutGroup, state: TrainerState | None) -> list[Score]:
        """See FunctionScorer."""
        return self._scorer.score(group, state)


@dataclass(eq=False, slots=True)
class _Process:
    """actor: of _ScorerActor. loaded: reference to the result of its `load`. load_problem: set once it has failed."""

    actor: Any
    loaded: Any
    load_problem: str = ""

    def wait_until_loaded(self) -> None:
        """Sets `load_problem` and ends the actor if the source cannot be loaded."""
        import ray

        try:
            self.load_problem = self.load_problem or ray.get(self.loaded)
        except ray.exceptions.RayError:
            self.load_problem = "crashed its process while it was loaded, possibly for lack of memory"
        if self.load_problem:
            ray.kill(self.actor)


class ScorerPool:
    """The processes of a reward source. If it cannot be loaded, the next call of `score` tries again."""

    def __init__(
        self, source: RewardConfig, timeout_s: float, markers: Sequence[ReasoningMarkers], run_dir: Path | None
    ) -> None:
        self._source = source
        self._timeout_s = timeout_s
        self._markers = markers
        self._run_dir = run_dir
        self._processes: list[_Process] = []
        self._free = SimpleQueue[_Process]()
        self._lock = threading.Lock()
        self._has_failed_to_load = False
        self._start()

    def score(
        self, groups: Sequence[RolloutGroup], state: TrainerState | None, on_call: Callable[[], None]
    ) -> list[list[Score]]:
        """Returns the result of FunctionScorer.score for each group. on_call: called after each group."""
        import ray

        with self._lock:
            self._has_failed_to_load = False
            if all(process.load_problem for process in self._processes):
                self._start()
        limit = _MAX_PROCESSES if self._source.is_function else 1
        ray.wait([self._loaded])
        with ThreadPoolExecutor(limit) as pool:
            calls = [pool.submit(self._rate, group, state) for group in groups]
            for call in calls:
                call.add_done_callback(lambda _: on_call())
            while waiting := wait(calls, _PATIENCE_S).not_done:
                with self._lock:
                    num_wanted = 1 if self._has_failed_to_load else min(len(waiting), limit)
                    if len(self._processes) < num_wanted and ray.wait([self._loaded], timeout=0)[0]:
                        self._start()
        return [[_name_source(score, self._source.path) for score in call.result()] for call in calls]

    def close(self) -> None:
        """Ends the processes, even if a function hangs."""
        import ray

        for process in list(self._processes):
            ray.kill(process.actor)

    def _start(self) -> None:
        import ray

        num_gpus = 0 if self._source.is_function else self._source.num_gpus
        actor: Any = ray.remote(num_cpus=0, num_gpus=num_gpus)(_ScorerActor).remote()
        self._loaded = actor.load.remote(self._source, self._markers, self._run_dir)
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

    def _rate(self, group: RolloutGroup, state: TrainerState | None) -> list[Score]:
        """Makes a call in a free process. If it crashes or takes too long, its answers have failed."""
        import ray

        if not group.answers:
            return []
        process = self._take_process()
        problem = process.load_problem
        try:
            if not problem:
                scores: list[Score] = ray.get(process.actor.score.remote(group, state), timeout=self._timeout_s)
                return scores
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
        return [Score(Status.FAILED, problem=problem)] * len(group.answers)


class CombinedRewards:
    """The weighted sum of all reward sources."""

    def __init__(
        self, section: RolloutConfig, markers: Sequence[ReasoningMarkers] = (), *, run_dir: Path | None = None
    ) -> None:
        """markers: of the thinking of the model that has answered (data/templates/reasoning.py). run_dir: gets the
        warnings of the sources' processes."""
        self._section = section
        self._scorers = [ScorerPool(source, section.reward_timeout_s, markers, run_dir) for source in section.rewards]
        self._program = "rollout.agent" if section.agent else "rollout.environment"

    def score(
        self,
        groups: Sequence[RolloutGroup],
        state: TrainerState | None = None,
        on_progress: Callable[[str], None] = lambda progress: None,
    ) -> list[list[CombinedScore]]:
        """Returns the rating of each answer of each group, and logs the errors. The reward of a program is another
        source. Conversations that have failed are not passed to the other sources.

        state: None outside of a training. on_progress: called with texts such as `rewards 3 of 16`.
        """
        complete = [_drop_failed(group) for group in groups]
        num_done = itertools.count(1)

        def on_call() -> None:
            on_progress(f"rewards {next(num_done)} of {len(groups) * len(self._scorers)}")

        with ThreadPoolExecutor(max(1, len(self._scorers))) as pool:
            results = list(pool.map(lambda scorers: scorers.score(complete, state, on_call), self._scorers))
        problems = Counter[str]()
        ratings = [
            self._combine(group, [result[place] for result in results], problems) for place, group in enumerate(groups)
        ]
        for problem, count in problems.items():
            logger.warning("%s (%d of %d answers)", problem, count, sum(map(len, ratings)))
        return ratings

    def close(self) -> None:
        """Ends the processes of all sources, even if a function hangs."""
        for scorers in self._scorers:
            scorers.close()

    def _combine(
        self, group: RolloutGroup, by_source: Sequence[Sequence[Score]], problems: Counter[str]
    ) -> list[CombinedScore]:
        """Returns the ratings of a group. by_source: for each source, the scores of the answers that have not failed.
        problems: gets the number of answers with each problem."""
        weights = [source.weight for source in self._section.rewards] + ([1.0] if group.outcomes else [])
        remaining = [iter(scores) for scores in by_source]
        ratings = []
        for _, outcome in itertools.zip_longest(group.answers, group.outcomes):
            if outcome and outcome.has_failed:
                scores = [Score(Status.NO_OPINION)] * len(by_source)
            else:
                scores = [next(source) for source in remaining]
            if outcome:
                scores.append(_name_source(score_outcome(outcome), self._program))
            if outcome and outcome.problem and not outcome.has_failed:  # such as a tool that raised an error
                problems[f"{self._program}: {outcome.problem}"] += 1
            total = add_scores(scores, weights)
            problems.update({score.problem for score in (*scores, total) if score.is_error})
            ratings.append(CombinedScore(total, [score.reward for score in scores]))
        return ratings


def score_outcome(outcome: AgentOutcome) -> Score:
    """Returns the score that a program has given its conversation."""
    return Score(Status.FAILED, problem=outcome.problem) if outcome.has_failed else read_score(outcome.reward)


def _name_source(score: Score, name: str) -> Score:
    return score if score.status == Status.SCORED else replace(score, problem=f"{name} {score.problem}")


def _drop_failed(group: RolloutGroup) -> RolloutGroup:
    """Removes the conversations that have failed. A function may raise an error for them, which would fail all."""
    if not group.outcomes:
        return group
    is_kept = [not outcome.has_failed for outcome in group.outcomes]
    token_ids = group.token_ids and list(itertools.compress(group.token_ids, is_kept))
    return RolloutGroup(group.row, list(itertools.compress(group.answers, is_kept)), token_ids)
