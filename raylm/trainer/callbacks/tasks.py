"""Measures task accuracy during training (the `evaluation` section)."""

import re

import torch

from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError, suggest_name
from raylm.evaluation.measuring.local_scorer import LocalScorer
from raylm.evaluation.questions.harness import read_task
from raylm.evaluation.questions.tasks import Question, load_tasks
from raylm.trainer.callbacks.base import Run
from raylm.trainer.callbacks.evaluation import Evaluation
from raylm.utils.keys import compute_key


class TaskScores(Evaluation):
    """Logs `eval/TASK/accuracy` in the same steps as `eval/loss`."""

    def __init__(self) -> None:
        super().__init__(self._score)

    def check(self, config: TrainConfig) -> None:
        """Raises RaylmError for unknown tasks, missing files, and generative tasks."""
        tasks = _read_tasks(config)
        metric = config.checkpoint.metric
        for name, (task, _) in tasks.items():
            if task.choices is None:
                problem = f"{name} is a generative task, which cannot be evaluated during training."
                raise ConfigError("evaluation.tasks", problem, "Use `raylm evaluate` after training.")
        known = [f"eval/{name}/accuracy" for name in tasks]
        if re.fullmatch("eval/.+/accuracy", metric) and metric not in known:
            raise ConfigError("checkpoint.metric", f"{metric} is not measured.", suggest_name(metric, known))

    def start(self, run: Run) -> None:
        """Loads the questions. Ranks with full weights split them; otherwise, every rank scores all of them."""
        self._tasks = _read_tasks(run.config)
        strategy = run.strategy
        data = run.config.data
        settings = EvaluateConfig(
            model=run.config.model.path,
            tasks=tuple(self._tasks),
            template=data.template,
            fallback_template=data.fallback_template,
            system=data.system,
            chat_template_kwargs=data.template_options,
        )
        self._scorer = LocalScorer(settings, [])
        needs_chat = any(task.chat for task, _ in self._tasks.values())
        self._scorer.load_tokenizer(run.config.model, needs_chat)
        forward = strategy.module if strategy.has_full_weights else strategy.compute_loss
        self._scorer.use_module(strategy.module, forward, run.precision, strategy.device)
        super().start(run)

    def _score(self, run: Run) -> dict[str, float]:
        strategy = run.strategy
        assigned = slice(None)
        if strategy.has_full_weights:
            assigned = slice(strategy.rank, None, strategy.world_size)
        strategy.module.eval()
        accuracies = {}
        for name, (task, questions) in self._tasks.items():
            run.heartbeat(f"is evaluating task {name}")
            lines = [line for line in self._scorer.score_questions(task, questions[assigned]) if "error" not in line]
            counts = torch.tensor([sum(line["correct"] for line in lines), len(lines)], device=strategy.device)
            correct, total = strategy.sum_over_ranks(counts).tolist()
            accuracies[f"eval/{name}/accuracy"] = correct / max(1, total)
        strategy.module.train()
        return accuracies


def digest_task(config: TrainConfig, name: str) -> str:
    """Returns a digest of a task's questions, and of how they're graded."""
    task, questions = _read_tasks(config)[name]
    return compute_key(sorted(question.digest for question in questions), task.per_character)


def is_chat_task(config: TrainConfig, name: str) -> bool:
    """Returns whether a task's questions go through the chat template."""
    task, _ = _read_tasks(config)[name]
    return task.chat


def _read_tasks(config: TrainConfig) -> dict[str, tuple[TaskConfig, list[Question]]]:
    evaluation = config.evaluation
    assert evaluation is not None
    tasks = load_tasks(evaluation.tasks, folder=evaluation.task_data).items()
    loaded = {name: read_task(name, task, evaluation.task_data, evaluation.max_rows) for name, task in tasks}
    return {name: (task, questions) for name, (task, _, questions) in loaded.items()}
