"""Lets many threads use one vLLM engine at the same time.

Only one thread calls vLLM. It adds new requests between two engine steps, so the engine's batch stays full, whatever
batches the rows arrive in. The callers wait for futures.
"""

import queue
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raylm.engines.vllm_engine import make_lora_request
from raylm.engines.vllm_errors import is_invalid_request
from raylm.errors import first_line

if TYPE_CHECKING:
    from PIL.Image import Image
    from vllm import LLMEngine, RequestOutput, SamplingParams, TokensPrompt


class RequestRefusedError(Exception):
    """vLLM rejected a request; the message says why. The engine keeps running."""


@dataclass(frozen=True, slots=True)
class _Submission:
    prompt: "TokensPrompt"
    params: "SamplingParams"
    future: "Future[RequestOutput]"


class EngineLoop:
    """Runs a vLLM engine in a thread."""

    def __init__(self, engine: "LLMEngine", adapter: str | None = None) -> None:
        """adapter: folder of the LoRA adapter to use."""
        self._engine = engine
        self._lora_request = make_lora_request("adapter", 1, adapter) if adapter else None
        self._submissions: queue.SimpleQueue[_Submission] = queue.SimpleQueue()
        self._futures: dict[str, Future[RequestOutput]] = {}
        self._failure: BaseException | None = None
        self._next_request_id = 0
        self.steps = 0
        """Number of engine steps."""
        self.scheduled = 0
        """Sum of the running requests over all steps."""
        threading.Thread(target=self._run, name="engine", daemon=True).start()

    def submit(
        self, prompt_token_ids: list[int], params: "SamplingParams", images: Sequence["Image"] = ()
    ) -> "Future[RequestOutput]":
        """Adds a request. Its future raises RequestRefusedError, or the error that has stopped the engine.

        Args:
            images: One for each image token of the prompt.
        """
        prompt: TokensPrompt = {"prompt_token_ids": prompt_token_ids}
        if images:
            prompt["multi_modal_data"] = {"image": list(images)}
        future: Future[RequestOutput] = Future()
        self._submissions.put(_Submission(prompt, params, future))
        return future

    @property
    def max_model_len(self) -> int:
        """Maximum combined length of the prompt and completion, in tokens."""
        return int(self._engine.vllm_config.model_config.max_model_len)

    def check(self, params: "SamplingParams") -> None:
        """Raises RequestRefusedError if vLLM would refuse these parameters for every prompt, such as an invalid schema.

        Must not be called while requests are running. vLLM has no public way to validate a request without running it.
        """
        prompt = {"prompt_token_ids": [0]}
        tasks = self._engine.get_supported_tasks()
        with _convert_request_errors():
            self._engine.input_processor.process_inputs("check", prompt, params, supported_tasks=tasks)

    @property
    def has_lost_worker(self) -> bool:
        """Whether the engine stopped because one of its worker processes died. Only vLLM's executor knows this."""
        core = getattr(self._engine.engine_core, "engine_core", None)
        return bool(getattr(getattr(core, "model_executor", None), "is_failed", False))

    def _run(self) -> None:
        while True:
            self._add_new_requests()
            if self._failure is None:
                try:
                    outputs = self._engine.step()
                except BaseException as error:  # callers that wait must get the error
                    self._fail(error)
                    continue
                self.steps += 1
                self.scheduled += len(self._futures)
                for output in outputs:
                    if output.finished:
                        self._futures.pop(output.request_id).set_result(output)

    def _add_new_requests(self) -> None:
        """Adds the new requests to the engine. Waits for one if none is running."""
        while True:
            try:
                submission = self._submissions.get(block=not self._futures)
            except queue.Empty:
                return
            if self._failure is not None:
                submission.future.set_exception(self._failure)
                continue
            request_id = str(self._next_request_id)
            self._next_request_id += 1
            try:
                with _convert_request_errors():
                    self._engine.add_request(
                        request_id, submission.prompt, submission.params, lora_request=self._lora_request
                    )
            except Exception as error:
                submission.future.set_exception(error)
            else:
                self._futures[request_id] = submission.future

    def _fail(self, error: BaseException) -> None:
        self._failure = error
        for future in self._futures.values():
            future.set_exception(error)
        self._futures.clear()


@contextmanager
def _convert_request_errors() -> Iterator[None]:
    """Converts vLLM's errors about a request to RequestRefusedError."""
    try:
        yield
    except Exception as error:
        if isinstance(error, TypeError) or is_invalid_request(error):
            raise RequestRefusedError(first_line(error)) from None
        raise
