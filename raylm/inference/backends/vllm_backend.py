"""Generates text with vLLM, which takes longer to start than Transformers, and is much faster on large jobs.

It needs a process of its own, with the variables of `make_engine_environment`: a Ray actor, or vllm_process.py.
"""

import os
import secrets
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from raylm.config.inference import InferenceConfig
from raylm.engines.speculative import fetch_draft, make_speculation_options
from raylm.engines.vllm_engine import load_engine, make_model_options, make_sampling_params
from raylm.engines.vllm_errors import explain_offline_start, is_about_nan_logits
from raylm.errors import DataError, ModelError, RaylmError, explain_non_finite, first_line
from raylm.inference.backends.codec import EncodedPrompt, TextCodec
from raylm.inference.backends.protocol import Completion, Refusal, Reply, Request, TokenLogprob
from raylm.inference.backends.vllm_loop import EngineLoop, Submission
from raylm.models.files.opened import open_model
from raylm.models.lora.base_model import check_adapter_base, sample_base
from raylm.models.lora.files import check_adapter_folder, read_linear_shapes, round_up_lora_rank, translate_for_vllm

if TYPE_CHECKING:
    from vllm import CompletionOutput, RequestOutput, TokensPrompt

_MAX_PENDING_IMAGES = 64
"""vLLM keeps the pixels of every waiting request in memory, at up to 50 MB per image."""
_MIN_LOGPROB = -9999.0
"""Stands for minus infinity, which JSON lacks, as on vLLM's server."""


class VllmBackend:
    """An `Engine` on a vLLM engine from `start_vllm`."""

    def __init__(self, config: InferenceConfig, loop: EngineLoop) -> None:
        self._config = config
        self._loop = loop
        self._codec = TextCodec(config)

    def generate(self, requests: Sequence[Request]) -> Generator[tuple[int, Completion | Refusal], None, None]:
        """See `Engine.generate`."""
        submissions = {}
        num_images = 0
        for index, request in enumerate(requests):
            prompt = self._codec.encode(request, self._loop.max_model_len)
            if isinstance(prompt, Refusal):
                yield index, prompt
            else:
                submissions[index] = self._make_submission(request, prompt, streams=False)
                num_images += len(prompt.images)
            if num_images >= _MAX_PENDING_IMAGES:
                yield from self._complete(requests, submissions)
                submissions = {}
                num_images = 0
        yield from self._complete(requests, submissions)

    def stream(self, request: Request) -> Generator[Reply, None, None]:
        """See `Engine.stream`."""
        prompt = self._codec.encode(request, self._loop.max_model_len)
        if isinstance(prompt, Refusal):
            raise DataError("the conversation", prompt.problem)
        with closing(self._run({0: self._make_submission(request, prompt, streams=True)})) as outputs:
            yield from self._codec.stream(request, prompt.ids, _iterate_tokens(output for _, output in outputs))

    def switch_model(self, config: InferenceConfig) -> None:
        """Has the engine answer as another model, for which `can_share_engine` is true. No request may be running.

        Raises:
            ModelError: vLLM can't replace the weights, and the engine is no longer usable.
        """
        previous = self._config
        self._loop.remove_adapter()
        if (config.model, config.revision) != (previous.model, previous.revision):
            folder = _locate_weights(config)
            try:
                self._loop.replace_weights(folder, config.revision)
            except Exception as error:  # each architecture has its own loader
                raise ModelError(config.model, f"vLLM can't swap in its weights: {first_line(error)}") from None
        self._config = config
        self._codec = TextCodec(config)

    def close(self) -> None:
        """Does nothing, since only the end of its process frees a vLLM engine."""

    def _make_submission(self, request: Request, prompt: EncodedPrompt, *, streams: bool) -> Submission:
        inputs: TokensPrompt = {"prompt_token_ids": prompt.ids}
        if prompt.images:
            inputs["multi_modal_data"] = {"image": list(prompt.images)}
        options = {
            **request.sampling.model_dump(mode="json", exclude_none=True),
            "max_tokens": prompt.max_tokens,
            "stop": [*request.sampling.stop, *(() if streams else request.answer_stop)],
            "stop_token_ids": list(self._codec.end_token_ids),
            "ignore_eos": True,  # vLLM only knows the end tokens of the model that it started with
            "logprobs": request.logprobs,
        }
        return Submission(inputs, make_sampling_params(options, request.structured_outputs, streams=streams))

    def _complete(
        self, requests: Sequence[Request], submissions: Mapping[int, Submission]
    ) -> Generator[tuple[int, Completion | Refusal], None, None]:
        repeated = {}
        with closing(self._run(submissions)) as outputs:
            for index, output in outputs:
                if isinstance(output, Refusal):
                    yield index, output
                elif self._has_stopped_in_thinking(requests[index], output):
                    repeated[index] = replace(requests[index], answer_stop=())
                else:
                    yield index, self._read_output(requests[index], output)
        if repeated:
            indices = list(repeated)
            yield from ((indices[position], result) for position, result in self.generate(list(repeated.values())))

    def _has_stopped_in_thinking(self, request: Request, output: "RequestOutput") -> bool:
        """vLLM looks for `answer_stop` in the whole text, although it only applies to the answer."""
        (generated,) = output.outputs
        if generated.stop_reason not in request.answer_stop:
            return False
        return self._codec.decode(request, output.prompt_token_ids, list(generated.token_ids)).finish_reason != "stop"

    def _run(
        self, submissions: Mapping[int, Submission]
    ) -> Generator[tuple[int, "RequestOutput | Refusal"], None, None]:
        try:
            yield from self._loop.run(submissions)
        except RaylmError:
            raise
        except Exception as error:
            if is_about_nan_logits(error):
                raise explain_non_finite(self._config.model, "fp16", "precision=fp32") from None
            if self._loop.has_lost_worker:
                os._exit(1)  # like any other death, after which Ray Data starts another actor
            problem = f"its engine has stopped: {type(error).__name__}: {first_line(error)}"
            raise ModelError(self._config.model, problem, "Run the same command again to resume.") from None

    def _read_output(self, request: Request, output: "RequestOutput") -> Completion:
        (generated,) = output.outputs
        return replace(
            self._codec.decode(request, output.prompt_token_ids, list(generated.token_ids)),
            finish_reason="length" if generated.finish_reason == "length" else "stop",
            logprobs=None if request.logprobs is None else _read_logprobs(generated, request.logprobs),
        )


def start_vllm(config: InferenceConfig) -> EngineLoop:
    """Loads a planned model, with its adapter and its draft model.

    Raises:
        ConfigError: vLLM doesn't know an `engine` argument.
        EngineMemoryError: The model and its KV cache don't fit.
        EngineStartError: vLLM can't run the model for another reason.
    """
    use_gpu = config.use_gpu is True
    files = str(open_model(config.model, config.revision).fetch())
    speculation = fetch_draft(config.speculation, config.engine)
    options = make_speculation_options(speculation, files, use_gpu=use_gpu, engine=config.engine)
    adapter = None
    if config.adapter:
        adapter = str(open_model(config.adapter).fetch(weights=True))
        rank = round_up_lora_rank(check_adapter_folder(config.adapter, files))
        options |= {"enable_lora": True, "max_loras": 1, "max_lora_rank": rank}
    load = partial(
        load_engine,
        _locate_weights(config),
        dtype=config.dtype,
        max_model_len=config.max_model_len,
        seed=secrets.randbits(31),  # for requests without their own
        use_gpu=use_gpu,
        options=make_model_options(config.source, options | config.engine),
    )
    with TemporaryDirectory(prefix="raylm-adapter-") as scratch:
        translated = adapter and str(translate_for_vllm(Path(adapter), Path(scratch), read_linear_shapes(files)))
        with explain_offline_start(config.model):
            loop = EngineLoop(lambda: load().llm_engine, translated)
            if not use_gpu:  # there, vLLM starts without trying its kernels
                trial = Submission({"prompt_token_ids": [0, 0]}, make_sampling_params({"max_tokens": 1}, {}))
                list(loop.run({0: trial}))
    if adapter:  # the plan can't check a Hub model that hasn't been downloaded
        check_adapter_base(Path(adapter), sample_base(config.model, config.revision), adapter)
    return loop


def _locate_weights(config: InferenceConfig) -> str:
    from raylm.models.files.weight_files import resolve_engine_folder  # imports PyTorch

    return resolve_engine_folder(config.model, {**config.engine, "revision": config.revision})


def _iterate_tokens(outputs: Iterable["RequestOutput | Refusal"]) -> Iterator[int]:
    for output in outputs:
        if isinstance(output, Refusal):
            raise DataError("the conversation", output.problem)
        yield from output.outputs[0].token_ids


def _read_logprobs(generated: "CompletionOutput", num_top: int) -> list[TokenLogprob]:
    logprobs = []
    for token, candidates in zip(generated.token_ids, generated.logprobs, strict=True):
        converted = {
            token_id: TokenLogprob(candidate.decoded_token, max(candidate.logprob, _MIN_LOGPROB))
            for token_id, candidate in candidates.items()
        }
        top = sorted(converted.values(), key=lambda candidate: candidate.logprob, reverse=True)
        logprobs.append(replace(converted[token], top=top[:num_top]))
    return logprobs
