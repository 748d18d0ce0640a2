"""`raylm distill-draft`: trains a draft model for speculative decoding.

The draft is made of the embedding, some decoder blocks and the output layer of the target model. It is trained on
completions of the target model, because it has to predict this model and not text in general.
"""

import json
import logging
import os
import shutil
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from raylm.config.generate import GenerateConfig
from raylm.config.load import load_config
from raylm.config.placement import ACTOR_PLACEMENT_KEYS
from raylm.config.shared import ModelConfig
from raylm.config.speculative import DistillDraftConfig
from raylm.config.train import TrainConfig
from raylm.data.sources.resolve import list_files
from raylm.data.tokenization.prompt_encoder import PromptEncoder
from raylm.engines.acceptance_rate import compute_acceptance, parse_draft_counts
from raylm.engines.vllm_engine import load_engine, make_engine_environment
from raylm.errors import DataError, ModelError
from raylm.inference.generate import run_generation
from raylm.models.export.save import save_tokenizer
from raylm.models.folder import resolve_model_folder, write_model_folder
from raylm.models.load import load_as_stored, load_model_config
from raylm.models.rope import get_max_positions
from raylm.models.tokenizer import load_tokenizer
from raylm.training.run import run_training
from raylm.utils.cluster import connect_to_ray
from raylm.utils.display import ReadableResult
from raylm.utils.locks import lock_file
from raylm.utils.placement import list_nodes, plan_replica_gpus
from raylm.utils.ray_jobs import check_outlasts_job
from raylm.weights.draft_model import check_separable_layers, keep_layers, select_evenly

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

logger = logging.getLogger(__name__)

_WORK = "distillation"
_MIN_SEQ_LEN = 512
_MIN_FRACTION_ENDED = 0.1
"""Minimum fraction of completions that end before max_tokens. With fewer, the draft learns only short ones."""
_NUM_TIMED = 4
"""Number of prompts that are sent one at a time to measure the speed."""


@dataclass(frozen=True, slots=True)
class DistillResult(ReadableResult):
    """The draft, and measurements on rows that it was not trained on.

    layers: indices of the target's blocks in the draft.
    rows: number of training rows.
    speed_up: tokens per second with the draft divided by those without it, for one request at a time.
    same_completions: fraction of rows with the same completion in both cases.

    Example:
        print(raylm.distill_draft("draft.yaml").serve)
    """

    output: str
    layers: tuple[int, ...]
    parameters: int
    target_parameters: int
    rows: int
    acceptance: dict[str, Any]
    speed_up: float
    same_completions: float
    serve: str
    """Command that serves the target model with the draft."""


@dataclass(frozen=True, slots=True)
class _Measurement:
    """Greedy generation with one engine.

    completions: token ids for each prompt.
    acceptance: statistics of the accepted draft tokens.
    seconds_per_token: for a few prompts that are sent one at a time.
    """

    completions: list[list[int]]
    acceptance: dict[str, Any]
    seconds_per_token: float


def check_distillation(config: DistillDraftConfig) -> tuple[int, ...]:
    """Makes the checks that need neither Ray nor weights. Returns the indices of the target's blocks in the draft.
    Raises RaylmError."""
    check_outlasts_job(config.output, "output")
    output = Path(config.output).expanduser().resolve()
    target = resolve_model_folder(config.model)
    if output.exists() and (not output.is_dir() or {path.name for path in output.iterdir()} - {_WORK}):
        raise ModelError(str(output), "exists and is not an empty folder.", "Choose another output.")
    layers = _choose_layers(config, load_model_config(ModelConfig(path=config.model)))
    list_files(config.data, "the setting data")
    _make_train_config(config, "m", "d", output, max_seq_len=_MIN_SEQ_LEN)
    if not load_tokenizer(target).chat_template:
        raise ModelError(config.model, "its tokenizer has no chat template.", "Use a chat model.")
    return layers


def locate_completions(config: DistillDraftConfig) -> Path:
    """Returns the file with the completions of the target model."""
    return Path(config.output).expanduser().resolve() / _WORK / "completions.jsonl"


def run_distillation(config: DistillDraftConfig) -> DistillResult:
    """Creates, trains and measures a draft. Raises RaylmError, if possible before a model is loaded."""
    layers = check_distillation(config)
    output = Path(config.output).expanduser().resolve()
    work = output / _WORK
    target = resolve_model_folder(config.model)
    model_config = ModelConfig(path=config.model)
    untrained = work / "untrained"
    num_cpus = max(os.cpu_count() or 1, config.num_replicas) + 1
    with lock_file(work / "lock"), connect_to_ray(config.cluster_address, num_cpus=num_cpus) as ray:
        parameters, target_parameters = _write_untrained(model_config, layers, untrained)
        rows = _generate_rows(config)
        train, held_out = split_held_out(rows, eval_rows=config.eval_rows, max_tokens=config.max_tokens)
        encoder = PromptEncoder(load_tokenizer(target), config.model)
        prompts = [encoder.encode_conversation(_make_conversation(row, row["messages"])) for row in held_out]
        export = _train(config, train, str(untrained), work)
        alone = _measure(ray, config, target, prompts)
        with_draft = _measure(ray, config, target, prompts, draft=export)
    for file in Path(export).iterdir():
        shutil.move(file, output / file.name)
    shutil.rmtree(untrained)
    is_same = [a == b for a, b in zip(alone.completions, with_draft.completions, strict=True)]
    result = DistillResult(
        output=str(output),
        layers=layers,
        parameters=parameters,
        target_parameters=target_parameters,
        rows=len(train),
        acceptance=with_draft.acceptance,
        speed_up=round(alone.seconds_per_token / with_draft.seconds_per_token, 3),
        same_completions=round(sum(is_same) / len(is_same), 4),
        serve=f"raylm serve {config.model} speculation.method=draft_model speculation.model={output} "
        f"speculation.num_speculative_tokens={config.num_speculative_tokens}",
    )
    (output / "distill.json").write_text(json.dumps(asdict(result), indent=1) + "\n")
    return result


def split_held_out(
    rows: Sequence[dict[str, Any]], *, eval_rows: int, max_tokens: int
) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """Splits the output rows of `raylm generate` into training rows and the last `eval_rows` for measurements.

    Removes evaluation prompts from the training rows. Also removes completions that were cut at max_tokens, because the
    draft would learn to end there. Raises DataError if too few rows remain.
    """
    held_out = list(rows[-eval_rows:])
    held_out_keys = {_make_prompt_key(row) for row in held_out}
    candidates = [row for row in rows[:-eval_rows] if _make_prompt_key(row) not in held_out_keys]
    train = [row for row in candidates if row["finish_reason"] != "length"]
    if not candidates:
        raise DataError(
            "data",
            f"has {len(rows)} rows with a completion, but no prompt outside of the {len(held_out)} evaluation rows.",
            "Give more rows.",
        )
    if len(train) < _MIN_FRACTION_ENDED * len(candidates):
        raise DataError(
            "data",
            f"only {len(train)} of {len(candidates)} completions end within {max_tokens} tokens.",
            "Raise max_tokens: the draft needs completions that end.",
        )
    if len(train) < len(candidates):
        logger.warning(
            "%d completions with more than %d tokens are not used for training",
            len(candidates) - len(train),
            max_tokens,
        )
    return train, held_out


def _make_prompt_key(row: dict[str, Any]) -> str:
    """Returns a key that is the same for equal prompts."""
    return json.dumps([row["messages"], row.get("tools") or []], sort_keys=True)


def _make_conversation(row: dict[str, Any], messages: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Returns a conversation with the tools of its row."""
    conversation = {"messages": list(messages)}
    if row.get("tools"):
        conversation["tools"] = row["tools"]
    return conversation


def _choose_layers(config: DistillDraftConfig, hf_config: "PreTrainedConfig") -> tuple[int, ...]:
    check_separable_layers(hf_config, config.model)
    total = hf_config.get_text_config().num_hidden_layers
    count = config.num_layers or max(1, round(total / 8))
    if count > total:
        raise ModelError("num_layers", f"{count} is above the {total} layers of {config.model}.", "Lower it.")
    return select_evenly(total, count)


def _write_untrained(model_config: ModelConfig, layers: Sequence[int], target: Path) -> tuple[int, int]:
    """Writes the draft before training. Returns the numbers of parameters of the draft and the target."""
    model = load_as_stored(model_config)
    draft = keep_layers(model, layers)
    with write_model_folder(target, draft.config) as scratch:
        draft.save_pretrained(scratch)
        save_tokenizer(load_tokenizer(resolve_model_folder(model_config.path)), model, scratch)
    return draft.num_parameters(), model.num_parameters()


def _generate_rows(config: DistillDraftConfig) -> list[dict[str, Any]]:
    """Generates completions with the target model. Returns rows such as {"messages": […], "completion": …}."""
    completions_file = locate_completions(config)
    generation = GenerateConfig(
        model=config.model,
        data=config.data,
        output=str(completions_file),
        max_tokens=config.max_tokens,
        temperature=config.temperature,
        seed=config.seed,
        max_model_len=config.max_model_len,
        dtype=config.dtype,
        kv_cache_gib=config.kv_cache_gib,
        num_replicas=config.num_replicas,
        cluster_address=config.cluster_address,
        **config.model_dump(include=ACTOR_PLACEMENT_KEYS),
    )
    logger.info("Generating completions with %s", config.model)
    run_generation(generation)
    # str.splitlines would split at U+2028, which is valid in JSON.
    with completions_file.open(encoding="utf-8") as file:
        rows = [json.loads(line) for line in file]
    return [row for row in rows if row.get("completion")]


def _train(config: DistillDraftConfig, rows: Sequence[dict[str, Any]], draft: str, work: Path) -> str:
    """Trains the draft on the completions with SFT. Returns the folder of the exported model."""
    data = work / "train.jsonl"
    with data.open("w", encoding="utf-8") as file:
        for row in rows:
            messages = [*row["messages"], {"role": "assistant", "content": row["completion"]}]
            file.write(json.dumps(_make_conversation(row, messages), ensure_ascii=False) + "\n")
    result = run_training(_make_train_config(config, draft, str(data), work, max_seq_len=_choose_seq_len(rows, draft)))
    assert result.export_dir is not None
    return result.export_dir


def _choose_seq_len(rows: Sequence[dict[str, Any]], draft: str) -> int:
    """Returns the length of the longest row, plus a few tokens that the template adds after an assistant turn."""
    longest = max(row["prompt_tokens"] + row["completion_tokens"] for row in rows)
    limit = get_max_positions(load_model_config(ModelConfig(path=draft)))
    wanted = max(_MIN_SEQ_LEN, longest + 8)
    return wanted if limit is None else min(wanted, limit)


def _make_train_config(
    config: DistillDraftConfig, draft: str, data: str, work: Path, *, max_seq_len: int
) -> TrainConfig:
    """Returns the training configuration."""
    tree: dict[str, Any] = {
        "model": {"path": draft},
        "data": {"train": data, "max_seq_len": max_seq_len, "loss_on": "last_assistant"},
        "run": {"dir": str(work / "run"), "seed": config.seed, "overwrite": True},  # a killed call may have left a run
        "training": {"max_steps": config.steps, "global_batch_size": 4},
        "optimizer": {"learning_rate": config.learning_rate},
        "schedule": {"warmup_steps": min(config.steps // 20, 50)},
        "cluster": {
            "address": config.cluster_address,
            "accelerator_type": config.accelerator_type,
            "label_selector": config.label_selector,
            "resources_per_worker": config.resources,
        },
    }
    return load_config(TrainConfig, tree, config.train)


def _measure(
    ray: ModuleType, config: DistillDraftConfig, model: str, prompts: Sequence[Sequence[int]], draft: str | None = None
) -> _Measurement:
    """Generates completions for the prompts in a new process, with speculative decoding if there is a draft."""
    use_gpu = plan_replica_gpus(config.placement, list_nodes(), noun="engine", count=1, cpus=1, gpus=1)
    environment = make_engine_environment(config.kv_cache_gib, {}, use_gpu=use_gpu)
    if not use_gpu:
        # As in serving. Ray's default would be the number of CPUs of the task.
        environment["OMP_NUM_THREADS"] = str(os.cpu_count() or 1)
    task = ray.remote(
        num_cpus=1,
        num_gpus=1 if use_gpu else 0,
        max_calls=1,  # a closed engine leaves state behind in its process
        max_retries=0,
        runtime_env={"env_vars": environment},
        **config.placement.to_options(),
    )(_generate_and_time)
    return ray.get(task.remote(config, model, prompts, draft, use_gpu))


def _generate_and_time(
    config: DistillDraftConfig, model: str, prompts: Sequence[Sequence[int]], draft: str | None, use_gpu: bool
) -> _Measurement:
    import time

    from prometheus_client import REGISTRY, generate_latest
    from vllm import SamplingParams

    from raylm.config.speculative import SpeculationConfig
    from raylm.engines.speculative import make_speculation_options

    options: dict[str, Any] = {"disable_log_stats": False, "enable_prefix_caching": False}
    speculation = None
    if draft is not None:
        count = config.num_speculative_tokens
        speculation = SpeculationConfig(method="draft_model", model=draft, num_speculative_tokens=count, off_above=None)
    options |= make_speculation_options(speculation, model, use_gpu=use_gpu, max_model_len=config.max_model_len)
    engine = load_engine(
        model,
        dtype=config.dtype,
        max_model_len=config.max_model_len,
        seed=config.seed,
        use_gpu=use_gpu,
        options=options,
    )
    sampling = SamplingParams(max_tokens=config.max_tokens, temperature=0.0)

    def generate(batch: Sequence[Sequence[int]]) -> list[list[int]]:
        inputs = [{"prompt_token_ids": list(ids)} for ids in batch]
        return [list(output.outputs[0].token_ids) for output in engine.generate(inputs, sampling, use_tqdm=False)]

    completions = generate(prompts)
    accepted = compute_acceptance(parse_draft_counts(generate_latest(REGISTRY).decode()))
    started = time.perf_counter()
    tokens = sum(len(generate([prompt])[0]) for prompt in prompts[:_NUM_TIMED])
    return _Measurement(completions, accepted, (time.perf_counter() - started) / tokens)
