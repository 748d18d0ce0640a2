"""Lets many threads use one vLLM engine at the same time.

Only one thread calls vLLM. It adds new requests between two engine steps, so the engine's batch stays full, whatever
batches the rows arrive in. The callers wait for futures.
"""

import queue
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any

from raylm.errors import first_line


class RequestRefusedError(Exception):
    """vLLM refuses a request, with the reason as message. The engine keeps running."""


class EngineLoop:
    """Runs a vLLM engine in a thread.

    steps: number of engine steps. scheduled: sum of the running requests over all steps.
    """

    def __init__(self, engine: Any, adapter: str | None = None) -> None:
        """engine: a vLLM LLMEngine. adapter: folder of the LoRA adapter to use."""
        from vllm.lora.request import LoRARequest

        self._engine = engine
        self._adapter = LoRARequest("adapter", 1, adapter) if adapter else None
        self._inbox: queue.SimpleQueue[tuple[dict[str, Any], Any, Future[Any]]] = queue.SimpleQueue()
        self._futures: dict[str, Future[Any]] = {}
        self._failure: BaseException | None = None
        self._number = 0
        self.steps = self.scheduled = 0
        threading.Thread(target=self._run, name="engine", daemon=True).start()

    def ask(self, prompt_token_ids: list[int], params: Any, images: Sequence[Any] = ()) -> "Future[Any]":
        """Returns a future of vLLM's RequestOutput. It raises Refused, or the error that has stopped the engine.

        images: the PIL image for each image token of the prompt.
        """
        future: Future[Any] = Future()
        media = {"multi_modal_data": {"image": list(images)}} if images else {}
        self._inbox.put(({"prompt_token_ids": prompt_token_ids, **media}, params, future))
        return future

    @property
    def max_model_len(self) -> int:
        """Maximum number of tokens of prompt and answer together."""
        return int(self._engine.vllm_config.model_config.max_model_len)

    def check(self, params: Any) -> None:
        """Raises Refused if vLLM would refuse these parameters for every prompt, such as an invalid schema.

        Must not be called while requests are running.
        """
        prompt = {"prompt_token_ids": [0]}
        tasks = self._engine.get_supported_tasks()
        with _refusals():
            self._engine.input_processor.process_inputs("check", prompt, params, supported_tasks=tasks)

    @property
    def has_lost_worker(self) -> bool:
        """Whether the engine stopped because one of its worker processes died."""
        core = getattr(self._engine.engine_core, "engine_core", None)
        return bool(getattr(getattr(core, "model_executor", None), "is_failed", False))

    def _run(self) -> None:
        while True:
            self._take_in()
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

    def _take_in(self) -> None:
        """Adds the new requests to the engine. Waits for one if none is running."""
        while True:
            try:
                prompt, params, future = self._inbox.get(block=not self._futures)
            except queue.Empty:
                return
            if self._failure is not None:
                future.set_exception(self._failure)
                continue
            name = str(self._number)
            self._number += 1
            try:
                with _refusals():
                    self._engine.add_request(name, prompt, params, lora_request=self._adapter)
            except Exception as error:
                future.set_exception(error)
            else:
                self._futures[name] = future

    def _fail(self, error: BaseException) -> None:
        self._failure = error
        for future in self._futures.values():
            future.set_exception(error)
        self._futures.clear()


@contextmanager
def _refusals() -> Iterator[None]:
    """Converts vLLM's errors about a request to Refused. Not all of them are ValueErrors."""
    from vllm.exceptions import VLLMClientError

    try:
        yield
    except (ValueError, TypeError, VLLMClientError) as error:
        raise RequestRefusedError(first_line(error)) from None
