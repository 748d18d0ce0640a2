"""Adds request hooks, checks and metrics to a running AsyncLLM, where vLLM has no API for them.

Every vLLM route calls the same engine methods, so patching one method covers all routes.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing
from functools import cache, partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from raylm.engines.vllm_errors import make_validation_error
from raylm.models.files.generation_config import list_eos_token_ids
from raylm.utils.metric_labels import escape_label

if TYPE_CHECKING:
    from vllm import PromptType, RequestOutput, SamplingParams

    from raylm.engines.vllm_types import AsyncLLM, EngineCoreRequest, RequestState

Generate = Callable[..., AsyncGenerator["RequestOutput", None]]
"""`AsyncLLM.generate`: called with a prompt, SamplingParams, a request id and options."""


def get_reasoning_parser(engine: "AsyncLLM") -> str:
    """Returns the reasoning parser that vLLM selected, or an empty string. Only the resolved config has its name."""
    return engine.vllm_config.structured_outputs_config.reasoning_parser


def wrap_generate(engine: "AsyncLLM", wrapper: Callable[..., AsyncIterator["RequestOutput"]]) -> None:
    """Replaces `engine.generate`. The wrapper is called with the previous method, followed by its arguments."""
    engine.generate = partial(wrapper, engine.generate)


def add_request_hooks(
    engine: "AsyncLLM", *, before: Callable[["EngineCoreRequest"], None], after: Callable[["RequestState"], None]
) -> None:
    """Calls two functions for each engine request, in the context of the task that makes it.

    vLLM's output processor keeps one state per engine request, with the prompt and the tokens generated so far. Unlike
    the outputs, a state has all tokens whether the response is streamed, complete or aborted.

    Args:
        before: Can change the request, or raise an exception so that the engine does not get it.
        after: Gets the state of a new request, which stays readable after the request has ended.
    """
    processor = engine.output_processor
    add_request = processor.add_request

    def add_request_with_hooks(request: "EngineCoreRequest", *args: Any, **kwargs: Any) -> None:
        before(request)
        is_known = request.request_id in processor.request_states  # more input of a request that streams its input
        add_request(request, *args, **kwargs)
        if not is_known:
            after(processor.request_states[request.request_id])

    processor.add_request = add_request_with_hooks


async def abort_unfinished(engine: "AsyncLLM", states: Sequence["RequestState"]) -> None:
    """Aborts the engine requests of these states that are still running."""
    running = engine.output_processor.request_states
    unfinished = [state for state in states if state.request_id in running]
    # vLLM removes the parent request of several completions (n) only if it is aborted by its own id.
    request_ids = dict.fromkeys((state.parent_req or state).request_id for state in unfinished)
    if request_ids:
        await engine.abort(list(request_ids), internal=True)


def refuse_failed_structured_outputs(engine: "AsyncLLM") -> None:
    """Makes the server respond with 400 instead of 500 if the grammar, regex or schema of a request fails.

    vLLM accepts some that cannot be compiled or that no text can match, such as `root ::= root`. The engine then ends
    the request with the finish reason "error".
    """

    async def check_outputs(outputs: AsyncGenerator["RequestOutput", None]) -> AsyncIterator["RequestOutput"]:
        async with aclosing(outputs):
            async for output in outputs:
                if any(completion.finish_reason == "error" for completion in output.outputs):
                    raise make_validation_error(
                        "The request's grammar, regex or schema is not supported, or no text can match it. For a "
                        "tool, simplify its parameters or set strict to false.",
                        "structured_outputs",
                    )
                yield output

    def generate_and_check(
        generate: Generate, prompt: "PromptType", sampling_params: "SamplingParams", *args: Any, **kwargs: Any
    ) -> AsyncIterator["RequestOutput"]:
        outputs = generate(prompt, sampling_params, *args, **kwargs)
        if sampling_params.structured_outputs is None:
            return outputs
        return check_outputs(outputs)

    wrap_generate(engine, generate_and_check)


def constrain_text_completions(engine: "AsyncLLM") -> None:
    """Applies a schema or grammar on /v1/completions from the first token.

    With a reasoning parser, vLLM waits for the thinking to end, which never happens after a plain prompt.
    """

    def generate_constrained(
        generate: Generate, prompt: "PromptType", sampling_params: "SamplingParams", *args: Any, **kwargs: Any
    ) -> AsyncIterator["RequestOutput"]:
        is_chat = "reasoning_parser_kwargs" in kwargs
        if sampling_params.structured_outputs is not None and not is_chat:
            kwargs.setdefault("reasoning_ended", True)
        return generate(prompt, sampling_params, *args, **kwargs)

    wrap_generate(engine, generate_constrained)


def add_overridden_end_tokens(engine: "AsyncLLM") -> None:
    """Ends completions at the `eos_token_id` in `override_generation_config`, as well as at the model's own.

    vLLM takes only sampling settings from that argument, and has no other one for end tokens.
    """
    if added := list_eos_token_ids(engine.model_config.override_generation_config.get("eos_token_id")):
        fields = engine.input_processor.generation_config_fields
        fields["eos_token_id"] = [*added, *list_eos_token_ids(fields.get("eos_token_id"))]


def refuse_tokens_without_embedding(engine: "AsyncLLM") -> None:
    """Makes the server respond with 400 if a prompt has a token that the tokenizer knows and the model does not.

    An example is `<image_soft_token>` in Gemma 3 1B. vLLM accepts these tokens because multimodal models replace them.
    In other models they kill the engine.
    """
    renderer = engine.renderer
    vocab_size = renderer.model_config.get_vocab_size()
    validate_token_ids = renderer.validate_token_ids

    def validate_against_model(token_ids: Sequence[int], *, parameter: str | None = None) -> None:
        validate_token_ids(token_ids, parameter=parameter)
        if token_ids and max(token_ids) >= vocab_size:
            raise make_validation_error(f"Token id {max(token_ids)} is out of vocabulary", parameter)

    if vocab_size and not renderer.model_config.is_multimodal_model:
        renderer.validate_token_ids = validate_against_model


def export_engine_metrics(engine: "AsyncLLM") -> None:
    """Exports the engine's metrics through Ray, in addition to vLLM's own `/metrics` page.

    Must be called before the first request. In vLLM 0.32, creating a logger of either class removes the metrics from
    the page, so the page's logger is created again, last. Remove that step once the two can coexist.
    """
    from vllm.v1.metrics.loggers import PrometheusStatLogger
    from vllm.v1.metrics.ray_wrappers import RayPrometheusStatLogger

    manager = engine.logger_manager
    if manager is None:  # engine.disable_log_stats
        return
    other_loggers = [logger for logger in manager.stat_loggers if not isinstance(logger, PrometheusStatLogger)]
    _escape_ray_labels()
    ray_logger = RayPrometheusStatLogger(engine.vllm_config, manager.engine_indexes)
    # This histogram would call into Ray for every token. Ray still gets each request's mean time per token.
    ignored = SimpleNamespace(observe=lambda _: None)
    ray_logger.histogram_inter_token_latency = dict.fromkeys(manager.engine_indexes, ignored)
    page_logger = PrometheusStatLogger(engine.vllm_config, manager.engine_indexes)
    manager.stat_loggers = [*other_loggers, ray_logger, page_logger]
    manager.log_engine_initialized()


@cache
def _escape_ray_labels() -> None:
    """Keeps a model or an adapter whose name isn't ASCII from crashing the engine when Ray records its metrics."""
    from vllm.v1.metrics.ray_wrappers import RayPrometheusMetric

    add_labels = RayPrometheusMetric.labels

    def add_escaped_labels(metric: RayPrometheusMetric, *values: object, **named: object) -> RayPrometheusMetric:
        escaped = {name: escape_label(str(value)) for name, value in named.items()}
        return add_labels(metric, *(escape_label(str(value)) for value in values), **escaped)

    RayPrometheusMetric.labels = add_escaped_labels
