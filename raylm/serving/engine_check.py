"""Checks that a replica's engine loaded the exported model and adapter weights (see models/export/probe.py).

Only mismatched weights are an error. If a setting such as `engine.quantization` changes the computation, a difference
is just a warning. `raylm verify` (verify.py) is stricter: it compares against the trainer.
"""

import asyncio
import logging
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.config.serving import ModelArgs
from raylm.engines.engine_hooks import runs_on_cpu
from raylm.engines.precision import SHORT_NAMES
from raylm.engines.tool_parsers import find_tokenizer_folder, read_chat_template
from raylm.engines.vllm_engine import cpu_lacks
from raylm.engines.vllm_errors import is_invalid_request
from raylm.errors import ModelError, first_line
from raylm.models.export.comparison import SAME_ROUNDINGS, Comparison, compare_with_files
from raylm.models.export.probe import PROBE_FILE, Probe, digest_template, read_probe
from raylm.models.files.folder import read_config_json, resolve_model_folder
from raylm.models.template_defaults import find_default_system

if TYPE_CHECKING:
    from raylm.engines.vllm_types import AsyncLLM, LoRARequest

logger = logging.getLogger("ray.serve")  # the replica's log

_SKIP_HINT = "To serve it without this check, set verify=false."
_CHANGING_OPTIONS = ("quantization", "kv_cache_dtype", "hf_overrides", "logprobs_mode")
"""Options in `engine` that change the log-probabilities of the right files."""


class EngineCheck:
    """Compares an engine against verify.json files. Each method logs its result, or why it skipped the check."""

    def __init__(self, engine: "AsyncLLM", args: ModelArgs) -> None:
        self._engine = engine
        self._args = args

    async def check_model(self, probe: Probe | None) -> None:
        """Raises ModelError if the engine's weights don't match the probe."""
        if probe := await self._prepare_probe(probe, self._args.model):
            remedy = f"If files in the folder were replaced or changed, restore them or delete its {PROBE_FILE}."
            comparison = await self._compare(probe)
            self._report(self._args.model, probe, comparison, remedy)

    async def check_adapter(self, name: str, lora_request: "LoRARequest") -> None:
        """Raises ModelError if a loaded adapter's log-probabilities don't match its files."""
        probe = read_probe(Path(lora_request.lora_path))
        if warning := await asyncio.to_thread(describe_template_mismatch, self._args, probe, f"adapter {name}"):
            logger.warning("%s", warning)
        if probe := await self._prepare_probe(probe, f"adapter {name}"):
            remedy = "Serve it with the model that it was trained on, and copy all of its files from one export."
            comparison = await self._compare(probe, lora_request)
            is_near = comparison.difference is not None and comparison.difference <= SAME_ROUNDINGS * probe.rounding
            if comparison.verdict == "no" and is_near and self._get_dtype() != "fp32":
                text = f"{comparison.text}. 16-bit precision can round away a small adapter update: set dtype=float32"
                comparison = Comparison("cannot tell", comparison.difference, text)
            self._report(f"adapter {name}", probe, comparison, remedy, is_adapter=True)

    async def _prepare_probe(self, probe: Probe | None, where: str) -> Probe | None:
        """Returns the part of the probe that fits into the context, or None after logging why there is no check."""
        if not self._args.verify:
            reason: str | None = "verify=false"
        elif probe is None:
            reason = f"it has no {PROBE_FILE}"
        elif "generate" not in await self._engine.get_supported_tasks():
            reason = "a pooling engine returns no log-probabilities"
        else:
            reason = probe.explain_unusable()
        if reason or probe is None:
            logger.info("%s: skipping the weight check because %s.", where, reason)
            return None
        return probe.shorten(self._engine.model_config.max_model_len - 1)

    async def _compare(self, probe: Probe, lora_request: "LoRARequest | None" = None) -> Comparison:
        if max(map(max, probe.prompts)) >= self._engine.model_config.get_vocab_size():
            return Comparison("no", None, "its vocabulary is smaller")
        try:
            log_probs = await self._compute_log_probs(probe, lora_request)
        except Exception as error:
            if not is_invalid_request(error):
                raise
            return Comparison("cannot tell", None, f"vLLM returns no log-probabilities: {first_line(error)}")
        return compare_with_files(probe, log_probs, probe.written, is_fp32=self._get_dtype() == "fp32")

    async def _compute_log_probs(self, probe: Probe, lora_request: "LoRARequest | None") -> list[float]:
        from vllm import SamplingParams

        async def compute_for_prompt(ids: list[int]) -> list[float]:
            params = SamplingParams(max_tokens=1, prompt_logprobs=0)
            request_id = f"raylm-verify-{uuid.uuid4().hex}"
            outputs = self._engine.generate({"prompt_token_ids": ids}, params, request_id, lora_request=lora_request)
            positions = [output async for output in outputs][-1].prompt_logprobs
            return [position[token].logprob for token, position in zip(ids[1:], positions[1:], strict=True)]

        return [value for values in await asyncio.gather(*map(compute_for_prompt, probe.prompts)) for value in values]

    def _report(
        self, where: str, probe: Probe, comparison: Comparison, remedy: str, *, is_adapter: bool = False
    ) -> None:
        if comparison.verdict == "yes":
            logger.info("%s: %s.", where, comparison.text)
            return
        cause = None
        if comparison.difference is not None:
            cause = self._find_expected_cause(probe, is_adapter=is_adapter)
        if comparison.verdict == "no" and cause is None:
            raise ModelError(where, f"the engine has different weights: {comparison.text}.", f"{remedy} {_SKIP_HINT}")
        details = f" Likely cause: {cause}." if cause else ""
        logger.warning("%s: cannot tell whether the engine has these weights: %s.%s", where, comparison.text, details)

    def _find_expected_cause(self, probe: Probe, *, is_adapter: bool) -> str | None:
        """Returns why this engine computes other log-probabilities also with the right files, or None."""
        if self._args.rope:
            return "rope is set"
        if option := _find_changing_option(self._args.engine):
            return f"engine.{option} is set"
        if bool(self._engine.model_config.quantization) != probe.is_quantized:
            return f"either the served model or the model in {PROBE_FILE} is quantized, but not both"
        if probe.is_quantized and runs_on_cpu(self._engine) and cpu_lacks("vnni"):
            return "this CPU has no VNNI, so sums of 8-bit products can overflow"
        if not is_adapter and probe.loses_change_in(self._get_dtype()):
            return (
                f"the engine casts them to {self._get_dtype()}, which loses the fine-tuning update. Set dtype=float32"
            )
        return None

    def _get_dtype(self) -> str:
        return SHORT_NAMES[str(self._engine.model_config.dtype).removeprefix("torch.")]


def describe_template_mismatch(args: ModelArgs, probe: Probe | None, where: str) -> str | None:
    """Returns a warning if the server's chat template differs from the one used to train a model or adapter."""
    if not (probe and (probe.template or probe.system)):
        return None
    folder = resolve_model_folder(args.model)
    served_template = read_chat_template(args.engine, find_tokenizer_folder(folder, args.engine))
    if args.verify and probe.template and digest_template(served_template) != probe.template:
        return (
            f"{where} was trained with a different chat template from the server's, so its prompts may not match. "
            "Set template to the run's data.template, or engine.chat_template to its exported chat_template.jinja."
        )
    served_system = find_default_system(served_template)
    if served_system and read_config_json(folder).get("model_type") == "gpt_oss":
        served_system = None  # vLLM renders these chats with the Harmony library, not with the template
    if served_system == probe.system:
        return None
    if probe.system is None:
        return f"{where} was trained without the default system prompt that the server's chat template adds."
    return (
        f"{where} was trained with a system prompt (data.system) that the server won't add. Send it with each request."
    )


def _find_changing_option(engine: Mapping[str, Any]) -> str | None:
    return next((name for name in _CHANGING_OPTIONS if engine.get(name) not in (None, "auto", {})), None)
