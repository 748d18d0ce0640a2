"""What training_steps.py trains: models, methods and rows.

A round has about 1,000 tokens on SmolLM2, so that all cases together take a quarter of an hour on two cores.
"""

import csv
import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Literal

from benchmarks.rounds import ROOT
from benchmarks.steps import generated
from benchmarks.steps.peers import LMFLOW, TRL_DEFAULTS, TRL_TUNED
from raylm.training.data.steps import choose_batch_size

Row = dict[str, Any]

SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
GRANITE = "ibm-granite/granite-4.0-350m"
HYBRID = "a random 14M Qwen 3.5"
_NUM_GENERATED_ROWS = 600


@dataclass(frozen=True, kw_only=True)
class Case:
    """A model, method and dataset that all sides train on.

    Attributes:
        read_rows: Returns the whole dataset, given the folder with the datasets.
        batch_size: Rows per step, where raylm's default for the dataset would take too long.
        template: raylm's chat template. The peers get their tokens from raylm.
    """

    model: str = SMOLLM2
    method: Literal["lora", "lisa", "full"] = "lora"
    read_rows: Callable[[Path], list[Row]]
    batch_size: int | None = None
    steps_per_round: int = 1
    precision: Literal["auto", "fp32"] = "auto"
    template: str = "auto"
    peers: tuple[str, ...] = (TRL_DEFAULTS, TRL_TUNED, LMFLOW)


@dataclass(frozen=True)
class Sample:
    """The rows of each step, starting with the warm-up, and raylm's default batch size for the whole dataset."""

    steps: list[list[Row]]
    default_batch_size: int

    @property
    def batch_size(self) -> int:
        """Rows per step."""
        return len(self.steps[0])


def draw_sample(case: Case, data: Path, num_rounds: int) -> Sample:
    """Returns the shortest rows as the warm-up step, and then steps of random rows. No row is used twice."""
    rows = sorted(case.read_rows(data), key=lambda row: len(json.dumps(row)))
    default_size = choose_batch_size(len(rows), mean_tokens=1)  # length only limits far larger batches
    size = case.batch_size or default_size
    drawn = Random(0).sample(rows[size:], num_rounds * case.steps_per_round * size)
    return Sample([rows[:size], *(drawn[start : start + size] for start in range(0, len(drawn), size))], default_size)


def _read_tickets(data: Path) -> list[Row]:
    with (ROOT / "examples/tickets.csv").open(newline="") as file:
        return list(csv.DictReader(file))


def _read_json(name: str, data: Path) -> list[Row]:
    return json.loads((data / name).read_text())


def _read_agent_chats(data: Path) -> list[Row]:
    chats = _read_json("llamafactory-demo/glaive_toolcall_en_demo.json", data)
    return [chat for chat in chats if any(turn["from"] == "function_call" for turn in chat["conversations"])]


def _generate(generate_row: Callable[[Random], Row], data: Path) -> list[Row]:
    rng = Random(0)
    return [generate_row(rng) for _ in range(_NUM_GENERATED_ROWS)]


def _use_lisa(case: Case) -> Case:
    """TRL has no LISA, so it has no defaults for it either. Tuned, it gets LMFlow's way of freezing blocks."""
    return replace(case, method="lisa", peers=(TRL_TUNED, LMFLOW))


def _use_hybrid(generate_row: Callable[[Random], Row], **settings: int) -> Case:
    """Random weights are no base for adapters, so all of them are trained."""
    rows = partial(_generate, generate_row)
    return Case(model=HYBRID, method="full", read_rows=rows, peers=(TRL_DEFAULTS, TRL_TUNED), **settings)


_TICKETS = Case(read_rows=_read_tickets, steps_per_round=2)
_ALPACA = Case(read_rows=partial(_read_json, "llamafactory-demo/alpaca_en_demo.json"), batch_size=5)
# SmolLM2's own template drops tool calls. This one is the same ChatML with tools.
_AGENTS = Case(read_rows=_read_agent_chats, batch_size=2, template="qwen2_5")
CASES = {
    "lora-tickets": _TICKETS,
    "lora-alpaca": _ALPACA,
    "lora-agents": _AGENTS,
    "lisa-tickets": _use_lisa(_TICKETS),
    "lisa-alpaca": _use_lisa(_ALPACA),
    "lisa-agents": _use_lisa(_AGENTS),
    "granite-tickets": Case(model=GRANITE, read_rows=_read_tickets),
    "fp32-gsm8k": Case(read_rows=partial(_read_json, "gsm8k_train_alpaca_format.json"), batch_size=4, precision="fp32"),
    "hybrid-tool-calls": _use_hybrid(generated.generate_tool_call),
    "hybrid-agents": _use_hybrid(generated.generate_agent_conversation, batch_size=3),
    "hybrid-nothing-shared": _use_hybrid(generated.generate_question, steps_per_round=2),
}
