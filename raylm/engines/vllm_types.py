"""Types that vLLM doesn't export. Import them under TYPE_CHECKING, because this module imports vLLM."""

from vllm.entrypoints.openai.models.serving import OpenAIServingModels
from vllm.lora.request import LoRARequest
from vllm.v1.engine import EngineCoreRequest
from vllm.v1.engine.async_llm import AsyncLLM
from vllm.v1.engine.output_processor import RequestState

__all__ = ["AsyncLLM", "EngineCoreRequest", "LoRARequest", "OpenAIServingModels", "RequestState"]
