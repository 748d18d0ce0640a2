"""The peers' side: `python -m benchmarks.steps.peers NAME` loads models and takes steps on request.

All peers are built on Transformers' Trainer. Its `train` would choose its own batches, so a step here is the Trainer's
`training_step` for each pass, gradient clipping and its optimizer. That spares the peers data loading and logging.
"""

import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Any

from benchmarks.rounds import end_turn

if TYPE_CHECKING:
    from peft import LoraConfig
    from torch import Tensor
    from transformers import Trainer

Tokens = dict[str, list[int]]
"""A sequence's `input_ids` and `labels`."""

TRL_DEFAULTS = "TRL's defaults"
TRL_TUNED = "tuned TRL"
LMFLOW = "LMFlow's loop"
PACK_TOKENS = 512
"""The block size in LMFlow's scripts. On a CPU, attention covers the whole pack, so longer ones are slower."""
_TRL_BATCH_SIZE = 8
_IGNORE_INDEX = -100


@dataclass(frozen=True, kw_only=True)
class Setup:
    """What a peer trains. `lora` has the arguments of PEFT's LoraConfig."""

    model: str
    method: str
    precision: str
    lora: dict[str, float]
    learning_rate: float

    @property
    def dtype(self) -> str:
        """The dtype of weights that are stored in the precision of the computation."""
        return "bfloat16" if self.precision == "bf16" else "float32"

    def build_adapter(self) -> "LoraConfig | None":
        """Returns raylm's adapters, if the method has any."""
        from peft import LoraConfig

        if self.method != "lora":
            return None
        return LoraConfig(**self.lora, target_modules="all-linear", task_type="CAUSAL_LM")


def build_default_trl(setup: Setup, arguments: dict[str, Any]) -> "Trainer":
    """Returns TRL's trainer, which by default has fp32 weights, padding and gradient checkpointing."""
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    # With a balancing loss, TRL 1.16 fails on Granite 350M, whose class can have experts. No model here has any.
    config = SFTConfig(**arguments, router_aux_loss_coef=0.0, dataset_kwargs={"skip_prepare_dataset": True})
    unused = Dataset.from_list([{"input_ids": [0], "labels": [0]}])
    return SFTTrainer(setup.model, config, train_dataset=unused, peft_config=setup.build_adapter())


def build_tuned_trl(setup: Setup, arguments: dict[str, Any]) -> "Trainer":
    """Returns TRL's trainer with its fastest settings on a CPU. Its fused kernels need a GPU."""
    fastest = {
        "model_init_kwargs": {"dtype": setup.dtype},
        "gradient_checkpointing": False,
        "padding_free": True,
        "max_length": None,
    }
    return build_default_trl(setup, arguments | fastest)


def build_lmflow(setup: Setup, arguments: dict[str, Any]) -> "Trainer":
    """Returns the plain Trainer that LMFlow runs, with its scripts' dtype and no gradient checkpointing."""
    from peft import get_peft_model
    from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

    model = AutoModelForCausalLM.from_pretrained(setup.model, dtype=setup.dtype)
    if adapter := setup.build_adapter():
        model = get_peft_model(model, adapter)
    return Trainer(model, TrainingArguments(**arguments), data_collator=_concatenate)


def _concatenate(sequences: Sequence[Tokens]) -> dict[str, "Tensor"]:
    """Joins sequences without marking their boundaries, as LMFlow's packing does."""
    import torch

    batch = {key: torch.tensor([[*chain(*(tokens[key] for tokens in sequences))]]) for key in ("input_ids", "labels")}
    return {**batch, "attention_mask": torch.ones_like(batch["input_ids"])}


def split_into_batches(sequences: list[Tokens]) -> list[list[Tokens]]:
    """Returns the passes of TRL's default batch size."""
    return [sequences[start : start + _TRL_BATCH_SIZE] for start in range(0, len(sequences), _TRL_BATCH_SIZE)]


def pack(sequences: list[Tokens]) -> list[list[Tokens]]:
    """Returns passes of up to PACK_TOKENS, by first-fit decreasing. A longer sequence gets a pass to itself."""
    passes: list[list[Tokens]] = []
    for tokens in sorted(sequences, key=lambda tokens: -len(tokens["input_ids"])):
        for others in passes:
            if _count_tokens([*others, tokens]) <= PACK_TOKENS:
                others.append(tokens)
                break
        else:
            passes.append([tokens])
    return passes


def _count_tokens(sequences: Sequence[Tokens]) -> int:
    return sum(len(tokens["input_ids"]) for tokens in sequences)


@dataclass(frozen=True)
class Peer:
    """How a peer builds its trainer, and how it splits a step into forward passes."""

    build_trainer: Callable[[Setup, dict[str, Any]], "Trainer"]
    split_step: Callable[[list[Tokens]], list[list[Tokens]]]


PEERS = {
    TRL_DEFAULTS: Peer(build_default_trl, split_into_batches),
    TRL_TUNED: Peer(build_tuned_trl, pack),
    LMFLOW: Peer(build_lmflow, pack),
}


class PeerRun:
    """A peer's model and optimizer for one case."""

    def __init__(self, peer: Peer, setup: Setup, output: str) -> None:
        import torch

        arguments = {
            "output_dir": output,
            "use_cpu": not torch.cuda.is_available(),
            "bf16": setup.precision == "bf16",
            "learning_rate": setup.learning_rate,
            "report_to": "none",
        }
        self._peer = peer
        self._setup = setup
        self._trainer = trainer = peer.build_trainer(setup, arguments)
        if trainer.args.gradient_checkpointing:
            trainer.model.gradient_checkpointing_enable(trainer.args.gradient_checkpointing_kwargs)
        self._optimizer = trainer.create_optimizer()
        self._model = trainer.accelerator.prepare(trainer.model)

    def describe(self) -> dict[str, object]:
        """Returns what the peer really does, as far as it may differ from raylm."""
        import torch

        trained = next(parameter for parameter in self._model.parameters() if parameter.requires_grad)
        return {
            "precision": "bf16" if self._trainer.accelerator.mixed_precision == "bf16" else "fp32",
            "has_master_weights": trained.dtype == torch.float32,
            "threads": torch.get_num_threads(),
            "leaks": self._compute_loss_after([5, 6, 7, 8]) != self._compute_loss_after([9, 10, 11, 12]),
        }

    def take_step(self, sequences: list[Tokens], trained_blocks: list[int]) -> dict[str, float]:
        """Takes one optimizer step, and returns its measurements."""
        import torch

        trainer = self._trainer
        if self._setup.method == "lisa":  # LMFlow's switch: the optimizer has all weights, and skips frozen ones
            for index, block in enumerate(trainer.model.model.layers):
                block.requires_grad_(index in trained_blocks)
        passes = self._peer.split_step(sequences)
        batches = [trainer.data_collator(members) for members in passes]
        num_labels = sum((batch["labels"] != _IGNORE_INDEX).sum() for batch in batches).to(trainer.args.device)
        trainer.current_gradient_accumulation_steps = len(batches)
        started = time.perf_counter()
        loss = sum(trainer.training_step(self._model, batch, num_labels) for batch in batches)
        trainer.accelerator.clip_grad_norm_(self._model.parameters(), trainer.args.max_grad_norm)
        self._optimizer.step()
        self._model.zero_grad()
        if torch.cuda.is_available():
            torch.cuda.synchronize()
        return {
            "seconds": time.perf_counter() - started,
            "loss": float(loss),
            "tokens": _count_tokens(sequences),
            "labels": int(num_labels),
            "shares_passes": len(passes) < len(sequences),
            "trained_parameters": trainer.get_num_trainable_parameters(),
        }

    def _compute_loss_after(self, neighbor: list[int]) -> float:
        """Returns the loss of a fixed sequence in one pass with another, which should make no difference."""
        import torch

        sequences = [
            {"input_ids": neighbor, "labels": [_IGNORE_INDEX] * len(neighbor)},
            {"input_ids": [20, 21, 22, 23], "labels": [_IGNORE_INDEX, 21, 22, 23]},
        ]
        batch = self._trainer.data_collator(sequences)
        batch = {key: value.to(self._model.device) if torch.is_tensor(value) else value for key, value in batch.items()}
        with torch.no_grad():
            return float(self._trainer.compute_loss(self._model, batch))


def serve(peer: Peer) -> None:
    """Answers requests to load a case or to take a step, until the comparison ends."""
    from trl import SFTTrainer  # noqa: F401  the peers start together, so importing now saves time

    reply: dict[str, Any] = {}
    with tempfile.TemporaryDirectory() as output:
        while request := end_turn(reply):
            if "setup" in request:
                run = PeerRun(peer, Setup(**request["setup"]), output)
                reply = run.describe()
            else:
                reply = run.take_step(**request)


if __name__ == "__main__":
    serve(PEERS[sys.argv[1]])
