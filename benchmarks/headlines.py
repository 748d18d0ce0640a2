"""The comparisons in docs/benchmarks.md's chart. Not a benchmark: measure.py draws the chart from this table."""

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, kw_only=True)
class Headline:
    """A comparison of two sides, whose numbers a script prints as `{"rounds": {quantity: {side: [one per round]}}}`."""

    title: str
    script: str
    quantity: str
    better: Literal["higher", "lower"]
    ours: str = "raylm"
    other: str


HEADLINES = (
    Headline(
        title="LoRA run without Ray Train",
        script="whole_command",
        quantity="CPU seconds, short rows",
        better="lower",
        other="LMFlow",
    ),
    Headline(
        title="LoRA memory",
        script="whole_command",
        quantity="peak memory, MiB, all lengths",
        better="lower",
        other="LMFlow",
    ),
    Headline(
        title="Start and end on Ray Train",
        script="start_time",
        quantity="seconds outside the steps",
        better="lower",
        other="TRL",
    ),
    Headline(
        title="Host time",
        script="host_time",
        quantity="ms per step, LoRA",
        better="lower",
        other="PEFT",
    ),
    Headline(
        title="Training steps",
        script="training_steps",
        quantity="seconds, lora-alpaca",
        better="lower",
        other="the fastest peer",
    ),
    Headline(
        title="Default training steps",
        script="training_steps",
        quantity="seconds, lora-alpaca",
        better="lower",
        other="TRL's defaults",
    ),
    Headline(
        title="DPO",
        script="alignment_vs_trl",
        quantity="pairs/s",
        better="higher",
        other="TRL",
    ),
    Headline(
        title="GRPO",
        script="grpo_vs_trl",
        quantity="CPU seconds per step",
        better="lower",
        other="TRL",
    ),
    Headline(
        title="ZeRO-3 step",
        script="zero_vs_stock",
        quantity="seconds per step",
        better="lower",
        other="stock",
    ),
    Headline(
        title="LISA memory",
        script="lisa_memory",
        quantity="MiB of weights, gradients and optimizer state",
        better="lower",
        ours="LISA",
        other="full fine-tuning",
    ),
    Headline(
        title="LoRA sweep",
        script="sweep_vs_transformers",
        quantity="CPU seconds",
        better="lower",
        other="Transformers",
    ),
    Headline(
        title="Multiple-choice evaluation",
        script="evaluation",
        quantity="questions/s",
        better="higher",
        other="lm-eval",
    ),
    Headline(
        title="Tokenizing",
        script="tokenizing",
        quantity="tokens/s",
        better="higher",
        other="datasets.map",
    ),
    Headline(
        title="Serving",
        script="serve_overhead",
        quantity="tokens/s, smollm2, 16 streams",
        better="higher",
        other="vLLM",
    ),
    Headline(
        title="Server startup",
        script="serve_startup",
        quantity="seconds to start",
        better="lower",
        other="vLLM",
    ),
    Headline(
        title="Speculative decoding",
        script="speculation",
        quantity="tokens/s, 1 at once",
        better="higher",
        ours="speculation",
        other="plain serving",
    ),
    Headline(
        title="Suffix decoding",
        script="speculation_fine_tune",
        quantity="tokens/s, 1 at once",
        better="higher",
        ours="suffix",
        other="plain serving",
    ),
)
