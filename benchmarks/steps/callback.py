"""raylm's side: a callback that makes `raylm train` take turns with the peers."""

import time

import torch

import raylm
from benchmarks.rounds import end_turn
from raylm.models.structure import get_decoder_blocks
from raylm.utils.device import measure_peak_flops
from raylm.utils.dtypes import has_native_bf16


class TakeTurns(raylm.Callback):
    """Describes the run, and then takes two turns per step: one to show its rows, and one to train on them.

    That way, the peers can have the step's tokens and still go first.
    """

    def start(self, run: raylm.Run) -> None:
        device = run.strategy.device
        setup = {
            "precision": run.precision,
            "has_bf16": has_native_bf16(device),
            "threads": torch.get_num_threads(),
            "peak_flops": measure_peak_flops(run.precision, device),
            "lora": {"r": run.config.lora.rank, "lora_alpha": run.config.lora.alpha},
            "learning_rate": run.config.optimizer.learning_rate,
        }
        end_turn(setup)

    def before_step(self, run: raylm.Run) -> None:
        sequences = []
        for batch in run.micro_batches:
            lengths = batch.seq_lengths.tolist()
            unshifted = batch.labels.roll(1)  # Transformers shifts labels itself
            for ids, labels in zip(batch.input_ids[0].split(lengths), unshifted.split(lengths), strict=True):
                sequences.append({"input_ids": ids.tolist(), "labels": labels.tolist()})
        blocks = get_decoder_blocks(run.model)
        step = {
            "sequences": sequences,
            "trained_blocks": [index for index, block in enumerate(blocks) if _count_trained(block)],
            "trained_parameters": _count_trained(run.model),
            "flops_per_token": run.strategy.module.count_flops(tokens=1, loss_tokens=0),
            "flops_per_label": run.strategy.module.count_flops(tokens=0, loss_tokens=1),
        }
        end_turn(step)
        self._started = time.perf_counter()

    def after_step(self, run: raylm.Run, result: raylm.StepResult) -> None:
        seconds = time.perf_counter() - self._started + result.data_seconds
        end_turn(
            {"seconds": seconds, "loss": result.loss, "tokens": result.computed_tokens, "labels": result.loss_tokens}
        )


def _count_trained(module: torch.nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters() if parameter.requires_grad)
