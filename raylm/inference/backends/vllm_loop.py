"""Lets many threads use one vLLM engine at the same time.

Only one thread calls vLLM. It adds new requests between two engine steps, so the engine's batch stays full, whatever
batches the rows arrive in. The same thread loads the engine, because each thread has its own current CUDA stream, and
vLLM ties buffers to the stream that it warmed up on.
"""

import itertools
import threading
from collections.abc import Callable, Generator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING

from raylm.engines.vllm_engine import make_lora_request
from raylm.engines.vllm_errors import is_invalid_request
from raylm.errors import ConfigError, first_line
from raylm.inference.backends.protocol import Refusal

if TYPE_CHECKING:
    from vllm import LLMEngine, RequestOutput, SamplingParams, TokensPrompt

    _Outputs = SimpleQueue[tuple[str, RequestOutput | Refusal | BaseException]]


@dataclass(frozen=True, slots=True)
class Submission:
    """A request as vLLM takes it."""

    prompt: "TokensPrompt"
    params: "SamplingParams"


class EngineLoop:
    """Runs a vLLM engine in a thread, optionally with a LoRA adapter. Its model may only change while it's idle."""

    def __init__(self, load: Callable[[], "LLMEngine"], adapter: str | None = None) -> None:
        """Waits until the thread has called `load` and read the `adapter` folder. Raises its error if it fails."""
        self._commands: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._running: dict[str, _Outputs] = {}
        self._failure: BaseException | None = None
        self._request_ids = itertools.count()
        loaded: Future[LLMEngine] = Future()
        threading.Thread(target=self._work, args=(load, loaded), name="engine", daemon=True).start()
        self._engine = loaded.result()
        self._lora_request = make_lora_request("adapter", 1, adapter) if adapter else None
        if self._lora_request:
            self._call(partial(self._engine.add_lora, self._lora_request))

    def run(
        self, submissions: Mapping[int, Submission]
    ) -> Generator[tuple[int, "RequestOutput | Refusal"], None, None]:
        """Yields each submission's key with its outputs, as they come. Closing the generator aborts the rest.

        Raises:
            ConfigError: vLLM would refuse the sampling parameters for any prompt.
            Exception: Whatever has stopped the engine.
        """
        outputs: _Outputs = SimpleQueue()
        keys = {str(next(self._request_ids)): key for key in submissions}
        for request_id, key in keys.items():
            self._commands.put(partial(self._add, request_id, submissions[key], outputs))
        try:
            while keys:
                request_id, output = outputs.get()
                if isinstance(output, BaseException):
                    raise output
                key = keys[request_id]
                if isinstance(output, Refusal) or output.finished:
                    del keys[request_id]
                yield key, output
        finally:
            self._commands.put(partial(self._abort, list(keys)))

    def remove_adapter(self) -> None:
        """Has the base model answer from now on. vLLM keeps an adapter's cached prefixes apart."""
        self._lora_request = None

    def replace_weights(self, folder: str, revision: str | None) -> None:
        """Loads the weights of a model with the same config, and forgets the cached prefixes.

        Raises:
            Exception: That has failed, and the engine refuses all further requests.
        """
        from raylm.engines.reloading import reload_from_files

        self._call(partial(self._engine.collective_rpc, reload_from_files, args=(folder, revision)))
        self._call(partial(self._engine.reset_prefix_cache, reset_running_requests=True))  # raises if it fails

    @property
    def max_model_len(self) -> int:
        """Maximum combined length of the prompt and completion, in tokens."""
        return int(self._engine.vllm_config.model_config.max_model_len)

    @property
    def has_lost_worker(self) -> bool:
        """Whether the engine stopped because one of its worker processes died. Only vLLM's executor knows this."""
        core = getattr(self._engine.engine_core, "engine_core", None)
        return bool(getattr(getattr(core, "model_executor", None), "is_failed", False))

    def _call(self, function: Callable[[], object]) -> None:
        """Has the engine's thread call a function, and waits for it. An error stops the engine."""
        done: Future[object] = Future()

        def call() -> None:
            try:
                done.set_result(function())
            except BaseException as error:
                done.set_exception(error)
                raise

        self._commands.put(call)
        done.result()

    def _work(self, load: Callable[[], "LLMEngine"], loaded: "Future[LLMEngine]") -> None:
        try:
            loaded.set_result(load())
        except BaseException as error:
            loaded.set_exception(error)
            return
        while True:
            try:
                while not (self._running and self._commands.empty()):
                    command = self._commands.get()
                    command()
                self._step()
            except BaseException as error:  # callers that wait must get the error
                self._failure = error
                for request_id, outputs in self._running.items():
                    outputs.put((request_id, error))
                self._running.clear()

    def _step(self) -> None:
        for output in self._engine.step():
            self._running[output.request_id].put((output.request_id, output))
            if output.finished:
                del self._running[output.request_id]

    def _add(self, request_id: str, submission: Submission, outputs: "_Outputs") -> None:
        if self._failure:
            outputs.put((request_id, self._failure))
            return
        try:
            self._engine.add_request(request_id, submission.prompt, submission.params, lora_request=self._lora_request)
        except Exception as error:
            outputs.put((request_id, self._explain_refusal(error, submission.params)))
        else:
            self._running[request_id] = outputs

    def _abort(self, request_ids: list[str]) -> None:
        for request_id in self._running.keys() & request_ids:
            del self._running[request_id]
            self._engine.abort_request([request_id])

    def _explain_refusal(self, error: Exception, params: "SamplingParams") -> Refusal | Exception:
        """Tells a faulty prompt from faulty parameters, such as an invalid schema, by trying a trivial prompt."""
        if not (isinstance(error, TypeError) or is_invalid_request(error)):
            return error
        problem = f"vLLM rejected it: {first_line(error)}"
        try:  # vLLM has no public way to validate a request without running it
            tasks = self._engine.get_supported_tasks()
            self._engine.input_processor.process_inputs(
                "check", {"prompt_token_ids": [0]}, params, supported_tasks=tasks
            )
        except Exception:
            return ConfigError("structured_outputs" if params.structured_outputs else "sampling", problem)
        return Refusal("refused", problem)
