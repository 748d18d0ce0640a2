"""What raylm decides for an attempt, once it knows the data and the machines (planning/decide.py)."""

from dataclasses import dataclass, replace

from raylm.config.train import TrainConfig
from raylm.trainer.job import Resources
from raylm.training.data.steps import Steps


@dataclass(frozen=True, slots=True, kw_only=True)
class Choices:
    """The values that an attempt uses, whether the user set them or left them to raylm. None of them is `auto`.

    The steps and the learning rate depend only on the model and the data, so a resumed run keeps them. The others
    change results only by rounding, and are chosen again for each start's machines.

    Attributes:
        num_workers: A fixed count, or (minimum, maximum) for an elastic run.
        precision: What the plan assumes. Only the workers know their devices, so they have the last word.
        unfit_precisions: The precisions that spoil the model, once workers have measured that.
        engine_gpu_share: See Resources.
    """

    steps: Steps
    learning_rate: float
    num_workers: int | tuple[int, int]
    strategy: str
    micro_batch_tokens: int
    gradient_checkpointing: bool | int | str
    compile: bool
    precision: str
    unfit_precisions: tuple[str, ...] | None = None
    engine_gpu_share: float = 1.0

    def apply(self, config: TrainConfig) -> TrainConfig:
        """Returns the settings that the workers get."""
        changes = {
            "optimizer.learning_rate": self.learning_rate,
            "cluster.num_workers": self.num_workers,
            "training.strategy": self.strategy,
            "training.micro_batch_tokens": self.micro_batch_tokens,
            "training.gradient_checkpointing": self.gradient_checkpointing,
            "training.compile": self.compile,
        }
        return self.steps.apply(config).replace(changes)

    def size_resources(self, resources: Resources) -> Resources:
        """Returns the resources for these workers. An elastic run's range is already limited to what's there."""
        num_workers = self.num_workers if isinstance(self.num_workers, int) else resources.num_workers
        return replace(resources, num_workers=num_workers, engine_gpu_share=self.engine_gpu_share)
