"""Logs how many tokens prefix sharing saves, and warns if the run misses large savings."""

from raylm.data.batching.sampler import BatchOrder
from raylm.data.tokenization.table import TokenTable
from raylm.models.structure import unwrap_model
from raylm.trainer.callbacks.base import Callback, Run, StepResult
from raylm.trainer.micro_batches import (
    find_obstacle,
    get_packing_options,
    warn_about_small_micro_batches,
    warn_about_split_turns,
)
from raylm.utils.display import details


class PrefixSharingLog(Callback):
    """Logs the share of tokens saved: once at the first saving, and in total at the end. Runs only on rank 0."""

    def __init__(self, first_window: TokenTable, order: BatchOrder) -> None:
        self._first_window = first_window
        self._order = order
        self._num_tokens = 0
        self._num_saved = 0

    def start(self, run: Run) -> None:
        """Warns if the run repeats many tokens that it could share."""
        self._first_step = run.step + 1
        if run.config.objective.is_online:
            return
        module = run.strategy.module
        obstacle = ""
        if not module.shares_prefixes:
            obstacle = find_obstacle(run.config, unwrap_model(module.model))
            obstacle = obstacle or ("this model and its teacher" if run.config.objective.teacher else "this model")
        warn_about_split_turns(run.config, self._first_window, obstacle)
        warn_about_small_micro_batches(self._first_window, self._order, get_packing_options(run.config, run.strategy))

    def after_step(self, run: Run, result: StepResult) -> None:
        """Counts the step's tokens."""
        num_saved = result.tokens - result.computed_tokens
        if num_saved and not self._num_saved:
            _log_saving(f"step {result.step}", num_saved, result.tokens)
        self._num_tokens += result.tokens
        self._num_saved += num_saved

    def close(self, run: Run) -> None:
        """Logs the total."""
        if self._num_saved and run.step > self._first_step:
            _log_saving(f"steps {self._first_step} to {run.step}", self._num_saved, self._num_tokens)


def _log_saving(steps: str, num_saved: int, num_tokens: int) -> None:
    details.info(
        "%s: shared prefixes saved %.0f%% of %s tokens", steps, 100 * num_saved / num_tokens, f"{num_tokens:,}"
    )
