"""The supported speculative decoding methods and a server's `speculation` section."""

from collections.abc import Mapping
from typing import Annotated, Any, Literal, NamedTuple, Self

from pydantic import Field, field_validator, model_validator

from raylm.config.base import BaseConfig, Location, Mark
from raylm.errors import suggest_name

MAX_SPECULATIVE_TOKENS = 128
"""Limit of vLLM's rejection sampler."""
CPU_STEP_TOKENS = 16
"""Roughly how many tokens a CPU can verify per step at little extra cost."""


class SpeculationSpec(NamedTuple):
    """Properties of one of vLLM's methods. Its other methods can be set in `engine.speculative_config`."""

    num_speculative_tokens: int
    """Default number of tokens that are proposed per step."""
    needs_model: bool = False
    """Whether `speculation.model` must be set."""
    accepts_model: bool = True
    needs_gpu: bool = False
    gpu_method: str | None = None
    """vLLM's name for the method on a GPU, if it differs."""


SPECULATION_METHODS: Mapping[str, SpeculationSpec] = {
    # Copies what followed the same words earlier in the request. arXiv:2304.04487; vLLM's prompt lookup.
    # Under its plain name, vLLM would turn off async scheduling.
    "ngram": SpeculationSpec(6, accepts_model=False, gpu_method="ngram_gpu"),
    # Also copies from the engine's earlier responses, so it learns a fine-tune's habits. arXiv:2411.04975.
    "suffix": SpeculationSpec(8, accepts_model=False),
    # A small model with the target's vocabulary proposes. arXiv:2211.17192.
    "draft_model": SpeculationSpec(4, needs_model=True),
    # A head over the target's last hidden states proposes. arXiv:2401.15077.
    "eagle": SpeculationSpec(3, needs_model=True),
    # A head over the hidden states of three of the target's layers proposes. arXiv:2503.01840.
    "eagle3": SpeculationSpec(3, needs_model=True),
    # A head over several of the target's layers proposes a whole block in one pass. arXiv:2602.06036.
    "dflash": SpeculationSpec(7, needs_model=True),
    # The same, with a bias for each token that depends on the token before it.
    "dspark": SpeculationSpec(7, needs_model=True, needs_gpu=True),
    # The layers for multi-token prediction that the target was trained with propose. arXiv:2412.19437.
    # Gemma 4 publishes them as a separate model.
    "mtp": SpeculationSpec(1),
}


class SpeculationConfig(BaseConfig):
    """Speculative decoding: a cheap method proposes several tokens, and the model checks them in one step.

    The output distribution is unchanged.
    """

    MAIN_SETTING = "method"

    method: str
    """`suffix`, `ngram`, `draft_model`, `eagle`, `eagle3`, `dflash`, `dspark` or `mtp`."""
    model: Annotated[Location, Field(min_length=1), Mark.MODEL] | None = None
    """Draft model or head: Hub ID, folder or run directory."""
    num_speculative_tokens: Annotated[int, Field(ge=1, le=MAX_SPECULATIVE_TOKENS)] | None = None
    """Maximum tokens proposed per step. Default: depends on the method, such as 8 for `suffix`, 4 for `draft_model`,
    and the head's block for `dflash` and `dspark`."""
    prompt_lookup_min: Annotated[int, Field(ge=1)] | None = None
    """`ngram`: minimum number of tokens that must match. Default: 2, or prompt_lookup_max if that is less."""
    prompt_lookup_max: Annotated[int, Field(ge=1)] | None = None
    """`ngram`: maximum number of tokens to match. Default: 4, or prompt_lookup_min if that is more."""
    off_above: Annotated[int, Field(ge=1)] | Literal["auto"] | None = "auto"
    """Pause speculation while more than this many requests are running; null never pauses. `auto`: null on a GPU, and 8
    on a CPU (docs/speculative-decoding.md#under-load)."""

    @field_validator("method")
    @classmethod
    def check_method(cls, method: str) -> str:
        if method not in SPECULATION_METHODS:
            hint = suggest_name(method, SPECULATION_METHODS)
            raise ValueError(f"unknown method {method}. {hint} Set others in engine.speculative_config")
        return method

    @model_validator(mode="after")
    def check_settings(self) -> Self:
        if self.spec.needs_model and self.model is None:
            raise ValueError(f"method={self.method} needs model. Set speculation.model to its folder or Hub ID")
        if not self.spec.accepts_model and self.model is not None:
            raise ValueError(f"method={self.method} can't be combined with model. Remove it, or set method=draft_model")
        low = self.prompt_lookup_min
        high = self.prompt_lookup_max
        if (low or high) and self.method != "ngram":
            raise ValueError(
                f"method={self.method} can't be combined with prompt_lookup_min or prompt_lookup_max. Remove them"
            )
        if low and high and low > high:
            raise ValueError(f"prompt_lookup_min={low} is above prompt_lookup_max={high}")
        return self

    @property
    def spec(self) -> SpeculationSpec:
        """Properties of the method."""
        return SPECULATION_METHODS[self.method]

    @property
    def num_tokens(self) -> int:
        """Number of tokens proposed per step."""
        return self.num_speculative_tokens or self.spec.num_speculative_tokens

    def list_tokens_by_load(self, *, use_gpu: bool) -> list[tuple[int, int, int]]:
        """Returns (fewest, most running requests, tokens to propose) for each range. The last one has no upper end, and
        there are none if the load doesn't matter."""
        if self.off_above is None or (self.off_above == "auto" and use_gpu):
            return []
        if self.off_above == "auto":
            counts = range(1, CPU_STEP_TOKENS // 2 + 2)
            return [(count, count, min(self.num_tokens, CPU_STEP_TOKENS // count - 1)) for count in counts]
        return [(1, self.off_above, self.num_tokens), (self.off_above + 1, self.off_above + 1, 0)]

    def build_speculative_config(self, draft: str | None = None, *, use_gpu: bool) -> dict[str, Any]:
        """Returns vLLM's `speculative_config`. If the method needs a `draft` model, pass its Hub ID or folder."""
        settings: dict[str, Any] = {"method": self.method, "num_speculative_tokens": self.num_tokens}
        if use_gpu and self.spec.gpu_method:
            settings["method"] = self.spec.gpu_method
        if draft is not None:
            settings["model"] = draft
        if self.method == "ngram":
            low = self.prompt_lookup_min
            high = self.prompt_lookup_max
            settings["prompt_lookup_min"] = low or min(2, high or 2)
            settings["prompt_lookup_max"] = high or max(4, low or 4)
        if schedule := self.list_tokens_by_load(use_gpu=use_gpu):
            settings["num_speculative_tokens_per_batch_size"] = list(map(list, schedule))
        return settings
