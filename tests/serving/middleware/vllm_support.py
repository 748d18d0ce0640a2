"""vLLM's app and output processor, without a running engine."""

import copy
from pathlib import Path
from typing import Any

from raylm.config.serving import ServeArgs
from raylm.engines.versions import has_vllm_0_36

MESSAGES = [{"role": "user", "content": "hello"}]


class Engine:
    """The attributes of AsyncLLM that `UsageMiddleware` uses."""

    def __init__(self, tokenizer: Any) -> None:
        from vllm.v1.engine.output_processor import OutputProcessor

        options = {"collect_stats" if has_vllm_0_36() else "log_stats": False}
        self.output_processor = OutputProcessor(tokenizer, **options)
        self.aborted: list[str] = []

    async def abort(self, ids: list[str], *, internal: bool) -> None:
        self.aborted += self.output_processor.abort_requests(ids, internal)

    def add(self, name: str, *, n: int = 1, lora: Any = None, **fields: Any) -> Any:
        """Adds a request as AsyncLLM does: with several completions, each one is a child request.

        Args:
            fields: Fields of the EngineCoreRequest.

        Returns:
            The queue of its outputs.
        """
        from vllm import SamplingParams
        from vllm.sampling_params import RequestOutputKind
        from vllm.v1.engine import EngineCoreRequest
        from vllm.v1.engine.output_processor import RequestOutputCollector
        from vllm.v1.engine.parallel_sampling import ParentRequest

        kind = RequestOutputKind.FINAL_ONLY  # not streamed: no output tells how far it is
        request = EngineCoreRequest(
            request_id=name,
            prompt_token_ids=[5, 6, 7],
            mm_features=None,
            sampling_params=SamplingParams(max_tokens=20, n=n, output_kind=kind),
            pooling_params=None,
            arrival_time=0.0,
            lora_request=lora,
            cache_salt=None,
            data_parallel_rank=None,
            external_req_id=f"client's {name}",
        )
        for field, value in fields.items():
            setattr(request, field, value)
        self.last_request = request
        queue = RequestOutputCollector(kind, name)
        if n == 1:
            self.output_processor.add_request(request, "x", None, 0, queue)
            return queue
        parent = ParentRequest(request)
        for index in range(n):
            child = request if index == n - 1 else copy.copy(request)
            child.request_id, child.sampling_params = parent.get_child_info(index)
            self.output_processor.add_request(child, "x", parent, index, queue)
        return queue

    def generate(self, name: str, tokens: int, *, last: bool = False) -> None:
        from vllm.v1.engine import EngineCoreOutput, FinishReason

        reason = FinishReason.LENGTH if last else None
        output = EngineCoreOutput(request_id=name, new_token_ids=[40] * tokens, finish_reason=reason)
        self.output_processor.process_outputs([output])


def vllm_app(
    model: Path, *, tasks: tuple[str, ...] = ("render",), model_config: Any = None, **engine: Any
) -> tuple[Any, Any]:
    """Returns vLLM's app as a replica builds it, and its arguments."""
    from vllm.entrypoints.launchers.app import build_app

    from raylm.serving.replica import build_server_args

    namespace = build_server_args(ServeArgs(model=str(model), name="tiny", engine=engine), str(model))
    return build_app(namespace, tasks, model_config), namespace
