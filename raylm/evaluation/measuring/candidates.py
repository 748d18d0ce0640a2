"""Decides which models an evaluation compares, and how each one runs. No weights are read."""

import logging
import re
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace

from raylm.config.evaluation import OPEN_ANSWER_METRICS, WHOLE_ANSWER, EvaluateConfig, TaskConfig
from raylm.config.inference import InferenceConfig, SamplingConfig
from raylm.config.rollout import AUTO_MAX_TOKENS
from raylm.data.problems import RowProblem
from raylm.data.schema import IMAGE_MARK, Message
from raylm.data.templates.assistant_spans import PROBE_TOOL
from raylm.data.templates.resolve import AUTO, PLAIN_PRESET, find_end_tokens, load_chat_template
from raylm.engines.tool_parsers import find_tokenizer_folder, lacks_chat_template
from raylm.engines.vllm_engine import load_engine_tokenizer
from raylm.errors import ConfigError, EngineStartError, ModelError, RaylmError
from raylm.evaluation.kinds.calls import Calls
from raylm.evaluation.kinds.structures import Structures
from raylm.evaluation.kinds.text import Text
from raylm.evaluation.measuring.generative import build_requests
from raylm.evaluation.measuring.server_scorer import ServedModel, ServerScorer, locate_served_model
from raylm.evaluation.measuring.stopping import add_stop_strings
from raylm.evaluation.questions.jobs import Job, has_chat_task, list_bare_datasets, list_dataset_files
from raylm.inference.backends.client import ApiClient, parse_server_address
from raylm.inference.backends.codec import TextCodec, locate_tokenizer_files
from raylm.inference.backends.protocol import Refusal, Request
from raylm.inference.backends.server_backend import ServerBackend
from raylm.inference.lengths import choose_max_tokens
from raylm.inference.plan import (
    EnginePlan,
    GenerationLoad,
    check_settings_apply,
    complete_plans,
    fall_back,
    locate_engine,
)
from raylm.models.files.export_record import find_record
from raylm.models.files.generation_config import read_declared_end_ids
from raylm.models.files.opened import locate_model, open_model
from raylm.runs.parents import PARENT_FOLDERS
from raylm.runs.resolve import resolve_starting_model
from raylm.storage.filesystem import format_path
from raylm.utils.display import warn_once

logger = logging.getLogger(__name__)

_GENERIC_NAMES = ("runs", "export", "adapter", "best", "")
_TRIAL_FOLDER = re.compile(r"(?<=[^/])/trials/0*(\d+)(?=/|$)")
"""A trial is named after its sweep, since its own folder is only a number."""
_TRIAL_TOKENS = 16
_SPARE_TOKENS = 40
"""Room for whitespace and a stop string, and enough to recognize a loop."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """One of the evaluated models. In a list of two, the new model is last.

    Attributes:
        name: What the report calls it.
        tokenizer_folder: None for a server that only generates.
        key_setting: The setting that names its API key.
    """

    name: str
    plan: EnginePlan
    tokenizer_folder: str | None = None
    key_setting: str = "api_key_env"
    accepts_template_variables: bool = True
    served: ServedModel | None = None
    server_scorer: ServerScorer | None = None


def locate_models(config: EvaluateConfig) -> list[EnginePlan]:
    """Returns the model to compare with, if there is one, and then `model`. Raises RaylmError if one isn't found."""
    new = locate_engine(config)
    if config.against is None:
        return [new]
    if config.against == "auto":
        old = _locate_starting_model(config, new)
        return [_share_image_options(old, new), new] if old else [new]
    is_other_server = config.is_server and parse_server_address(config.model) != parse_server_address(config.against)
    key = config.against_api_key_env or (None if is_other_server else config.api_key_env)
    changes = {"model": config.against, "adapter": None, "revision": None, "api_key_env": key}
    return [_share_image_options(locate_engine(config.replace(changes)), new), new]


def inspect_model(config: EvaluateConfig, plan: EnginePlan, *, is_scored: bool) -> Candidate:
    """Finds a model's name and tokenizer. A server's tokenizer is only needed if it `is_scored`."""
    if plan.model:
        parts = re.split(r"[/\\]", _TRIAL_FOLDER.sub(r"-trial-\1", format_path(plan.model.name)))
        name = next((part for part in reversed(parts) if part not in _GENERIC_NAMES), "model")
        if parts[-1] in PARENT_FOLDERS.values() and parts[:-1]:  # the original's name now means another model
            name = f"parent-of-{parts[-2]}"
        files = locate_tokenizer_files(plan.config)
        return Candidate(name, plan, find_tokenizer_folder(files, plan.config.engine_arguments))
    key_setting = _name_key_setting(config, plan)
    client = ApiClient(plan.config, key_setting=key_setting)
    served = locate_served_model(config, client) if is_scored else None
    folder = find_tokenizer_folder(served.tokenizer_folder, {}) if served else None
    name = client.model.rpartition("/")[2]
    return Candidate(name, plan, folder, key_setting, client.is_vllm, served)


def can_compute_loss(config: EvaluateConfig, plans: Sequence[EnginePlan]) -> bool:
    """Returns False if the loss is only the default, and a server isn't vLLM, so that it has no log-probabilities."""
    if config.metrics or not config.scores_rows:
        return True
    for plan in plans:
        if plan.config.is_server and not ApiClient(plan.config, key_setting=_name_key_setting(config, plan)).is_vllm:
            logger.info("scoring only answers, because a loss needs a local model or a vLLM server")
            return False
    return True


def share_prompts(
    config: EvaluateConfig, explicit: EvaluateConfig, candidates: Sequence[Candidate], jobs: Sequence[Job]
) -> list[Candidate]:
    """Gives the models the same prompts.

    Args:
        config: The settings, including the defaults from the new model.
        explicit: The settings as the user gave them.
    """
    *others, new = candidates
    shared = [replace(old, plan=_share_prompt(config, explicit, old, new, jobs)) for old in others]
    return [*shared, replace(new, plan=new.plan.use_prompt(config))]


def limit_answers(config: EvaluateConfig, job: Job, candidates: Sequence[Candidate]) -> Job:
    """Returns a job with the stop strings and the `max_tokens` that all models get."""
    task = job.task
    if task is None or not job.is_generative:
        return job
    plans = [candidate.plan for candidate in candidates]
    needed_tokens = _count_needed_tokens(config, job, task)
    max_tokens = choose_max_tokens(
        config.max_tokens,
        plans,
        task_limit=task.max_tokens,
        default=needed_tokens,
        is_dataset=bool(job.source_rows),
        is_chat=task.chat,
    )
    logger.info("%s: answers get max_tokens=%d", job.name, max_tokens)
    questions = add_stop_strings(config, job, [plan.config for plan in plans])
    is_fitted = not config.max_tokens and max_tokens == needed_tokens < AUTO_MAX_TOKENS
    is_short = is_fitted and not issubclass(job.kind, Structures)  # JSON may follow a sentence that announces it
    return replace(job, rows=questions, task=task.replace({"max_tokens": max_tokens}), has_short_answers=is_short)


def plan_candidates(
    config: EvaluateConfig, explicit: EvaluateConfig, candidates: Sequence[Candidate], jobs: Sequence[Job]
) -> list[Candidate]:
    """Gives the models the same backend, and checks that each one can do the jobs.

    Raises:
        RaylmError: A model or a setting doesn't suit the jobs, or a server fails a trial request.
    """
    limits = [job.task.max_tokens or 0 for job in jobs if job.task and job.is_generative for _ in job.rows]
    _check_settings(explicit, candidates, generates=bool(limits))
    load = GenerationLoad(len(limits), sum(limits), is_scored=not all(job.is_generative for job in jobs))
    plans = complete_plans([candidate.plan for candidate in candidates], load)
    return [_check(config, replace(each, plan=plan), jobs) for each, plan in zip(candidates, plans, strict=True)]


def move_to_transformers(candidates: Sequence[Candidate], error: EngineStartError) -> list[Candidate]:
    """Keeps the models on one backend after vLLM has failed on one of them. See `fall_back`."""
    plans = fall_back([candidate.plan for candidate in candidates], error)
    return [replace(candidate, plan=plan) for candidate, plan in zip(candidates, plans, strict=True)]


def check_image_support(candidate: Candidate, jobs: Sequence[Job], sampling: SamplingConfig) -> None:
    """Raises ModelError if the jobs ask about images, and the model's server or chat template refuses the first."""
    question = next((row for job in jobs if job.task for row in job.rows if row.image_digests), None)
    if question is None:
        return
    planned = candidate.plan.config
    message: Message = {"role": "user", "content": f"{IMAGE_MARK}Say hi.", "images": question.images[:1]}
    request = Request([message], sampling.replace({"max_tokens": _TRIAL_TOKENS}), file=question.file)
    result: object
    if planned.is_server:
        with closing(ServerBackend(planned, key_setting=candidate.key_setting)) as server:
            ((_, result),) = server.generate([request])
    else:
        result = TextCodec(planned).encode(request, sys.maxsize)
    if isinstance(result, Refusal) and result.kind != "too_long":  # other images may be smaller
        problem = f"refused a question from {format_path(question.file)}: {result.problem}"
        raise ModelError(candidate.name, problem, "Use a vision-language model with its own chat template.")


def _name_key_setting(config: EvaluateConfig, plan: EnginePlan) -> str:
    return "api_key_env" if plan.config.model == config.model else "against_api_key_env"


def _count_needed_tokens(config: EvaluateConfig, job: Job, task: TaskConfig) -> int:
    """Returns the default limit. An answer that has to equal its reference is decided once it's longer than that."""
    is_open = job.kind is Calls or (job.kind is Text and not config.metrics)  # a call may come after any text
    has_other_metrics = job.source_rows and (is_open or config.judge or set(OPEN_ANSWER_METRICS) & set(config.metrics))
    if has_other_metrics or task.rewards or task.pattern != WHOLE_ANSWER or job.rows[0].is_correct:
        return AUTO_MAX_TOKENS
    longest = job.count_longest_reference()  # a token has at least one byte
    return min(longest + _SPARE_TOKENS, AUTO_MAX_TOKENS)


def _locate_starting_model(config: EvaluateConfig, new: EnginePlan) -> EnginePlan | None:
    if config.adapter and not config.is_server:
        return locate_engine(config.replace({"adapter": None, "rope": new.config.rope}))
    if new.model is None or not (new.model.run or new.model.base):
        return None
    try:
        start = resolve_starting_model(new.model)
        locate_model(str(start.base))
    except RaylmError as error:
        warn_once(logger, f"No comparison, unless you set against. {error.where}: {error.problem}")
        return None
    changes = {"model": start.base, "adapter": start.adapter, "revision": start.base_revision}
    old = locate_engine(config.replace({**changes, "rope": config.rope or new.record.rope}))
    return old if _is_reward_model(old.config) == _is_reward_model(new.config) else None


def _share_image_options(old: EnginePlan, new: EnginePlan) -> EnginePlan:
    """Shows a run's base the same pixels as the run. Any other model keeps its own options, which are made for it."""
    if not (new.model and new.record.image_processor and new.model.base):
        return old
    if old.config.adapter or old.config.model not in (new.model.base, new.config.model):
        return old
    options = new.record.image_processor | new.config.image_processor
    logger.info("both models get image_processor=%s", options)
    return replace(old, config=old.config.replace({"image_processor": options}))


def _is_reward_model(config: InferenceConfig) -> bool:
    return open_model(config.model, config.revision).has_score_head


def _share_prompt(
    config: EvaluateConfig, explicit: EvaluateConfig, old: Candidate, new: Candidate, jobs: Sequence[Job]
) -> EnginePlan:
    """Gives the old model the new one's system prompt and template variables, so that both think or neither does."""
    folder = old.tokenizer_folder
    if folder and find_record(folder).system not in (None, config.system):
        logger.warning("%s was trained with a different system prompt, which can skew the comparison.", old.name)
    exported = find_record(new.tokenizer_folder).chat_template_kwargs if new.tokenizer_folder else {}
    variables = exported | config.chat_template_kwargs
    changes: dict[str, object] = {
        "template": _choose_old_template(config, explicit.template, old, new, jobs),
        "chat_template_kwargs": variables if old.accepts_template_variables else explicit.chat_template_kwargs,
    }
    if old.plan.model:
        changes["fallback_template"] = config.fallback_template or new.plan.record.fallback_template
    return old.plan.use_prompt(config.replace(changes))


def _choose_old_template(config: EvaluateConfig, own: str, old: Candidate, new: Candidate, jobs: Sequence[Job]) -> str:
    """The old model keeps its own template, since it would look worse than it is in another. It gets the new one's if
    it has none, if training replaced it for its end token, if it drops the rows' tools, or if it would otherwise miss
    the prompt around text pairs and wasn't trained without it."""
    folder = old.tokenizer_folder
    if not folder:
        return own
    if lacks_chat_template(folder, {}):
        own = config.template
    elif own == AUTO and new.plan.record.template_setting == PLAIN_PRESET and _is_base_with_template(old, folder):
        own = PLAIN_PRESET
    elif own == AUTO and any(job.offers_tools for job in jobs) and _drops_tools(old, folder):
        own = (new.plan.record.template_setting or AUTO) if config.template == AUTO else config.template
        if own != AUTO:
            logger.info("%s gets template=%s too, because its own drops tools", old.name, own)
    if not new.plan.record.wraps_text2text:
        return own
    unprompted = list_bare_datasets(config, jobs, own, folder)
    unprompted -= list_bare_datasets(config, jobs, config.template, new.tokenizer_folder)
    if unprompted == set(jobs) and config.template != AUTO and old.plan.model and not old.plan.record.layouts:
        return config.template
    if unprompted:
        problem = f"{old.name} gets text2text rows without the prompt of {new.name}, which can skew the comparison."
        logger.warning("%s To use it for both, set template to the run's data.template.", problem)
    return own


def _drops_tools(old: Candidate, folder: str) -> bool:
    """Returns whether a local model's own chat template doesn't show it the offered tools."""
    if old.plan.model is None:
        return False
    template = load_chat_template(AUTO, load_engine_tokenizer(folder, old.plan.config.engine_arguments), old.name)
    try:
        prompt = template.render_prompt({"messages": [{"role": "user", "content": "Hi"}], "tools": [PROBE_TOOL]})
    except RowProblem:
        return True
    return PROBE_TOOL["function"]["description"] not in prompt


def _is_base_with_template(old: Candidate, folder: str) -> bool:
    """Returns whether a local model doesn't stop at its own chat template's end token, like Qwen's base models."""
    if old.plan.model is None:
        return False
    tokenizer = load_engine_tokenizer(folder, old.plan.config.engine_arguments)
    end_ids = tokenizer.convert_tokens_to_ids(find_end_tokens(tokenizer, old.name))
    return read_declared_end_ids(folder).isdisjoint(end_ids)


def _check_settings(config: EvaluateConfig, candidates: Sequence[Candidate], *, generates: bool) -> None:
    """Raises ConfigError for a setting that would have no effect."""
    servers = [candidate for candidate in candidates if candidate.plan.config.is_server]
    allowed = ["trust_remote_code"] if generates else ["trust_remote_code", "template", "max_model_len"]
    if 0 < len(servers) < len(candidates):
        logger.info("%s is served with its own precision and context length", servers[0].name)
        allowed = list(InferenceConfig.model_fields.keys() - {"adapter", "revision"})
    check_settings_apply(config, allowed)
    if config.tokenizer and not servers:
        raise ConfigError("tokenizer", "applies only to a server's URL.", "Remove it.")
    for name in config.model_dump(include={"engine", "speculation", "temperature", "stop"}, exclude_defaults=True):
        if not generates:
            raise ConfigError(name, "applies only to generated answers.", "Remove it, or set metrics=exact_match.")


def _check(config: EvaluateConfig, candidate: Candidate, jobs: Sequence[Job]) -> Candidate:
    """Returns the candidate with its server's scorer, which has passed a trial."""
    check_image_support(candidate, jobs, config.sampling)
    planned = candidate.plan.config
    scored = [job for job in jobs if not job.is_generative]
    is_compared = config.against not in (None, "auto")
    if planned.is_server and (is_compared or scored):  # otherwise, no work comes before its first request
        trials = [build_requests(config, planned, job)[job.ids[0]] for job in jobs if job.is_generative]
        with closing(ServerBackend(planned, key_setting=candidate.key_setting)) as server:
            list(server.generate(trials))
    elif scored:
        from raylm.objectives.load import check_model_use  # imports PyTorch
        from raylm.objectives.roles import make_command_model_use

        is_reward_model = _is_reward_model(planned)
        if is_reward_model and not all(job.has_pairs for job in jobs):
            remedy = "Set data to preference pairs and remove tasks, rewards and metrics, or use raylm score."
            raise ModelError(planned.model, "is a reward model, which has no output layer.", remedy)
        check_model_use(make_command_model_use(planned.source, planned.max_model_len, scores=is_reward_model))
    if candidate.served is None:
        return candidate
    files = list_dataset_files(scored)
    scorer = ServerScorer(config.for_model(planned), files, candidate.served, needs_chat=has_chat_task(scored))
    return replace(candidate, server_scorer=scorer)
