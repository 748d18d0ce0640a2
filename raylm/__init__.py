"""raylm: fine-tune, evaluate and serve large language models in one Ray-native system (docs/python.md).

Each function mirrors the command of the same name. To keep imports fast, classes load on first use, and heavy
packages load only once a function has validated its configuration.
"""

import importlib
import logging
from typing import TYPE_CHECKING

from raylm.errors import (
    CheckpointError,
    ClusterError,
    ConfigError,
    DataError,
    MissingVllmError,
    ModelError,
    RaylmError,
    RunDirError,
    ServingError,
    TrainingError,
)
from raylm.models.versions import turn_off_hub_kernels
from raylm.sdk.chat import chat
from raylm.sdk.inference import compare, evaluate, generate, judge, score
from raylm.sdk.serving import deploy, serve, serve_ui, verify
from raylm.sdk.training import connect, explain, export, plan, replay, sweep, train
from raylm.sdk.weights import export_gguf, extend_vocabulary, merge_adapter, push_to_hub, quantize
from raylm.version import __version__

if TYPE_CHECKING:
    from raylm.config.chat import ChatConfig
    from raylm.config.data import DataConfig, EvalSourceConfig, SourceConfig
    from raylm.config.evaluation import EvaluateConfig, JudgeConfig, PeriodicEvaluationConfig
    from raylm.config.generate import GenerateConfig
    from raylm.config.metrics import MetricsConfig, MlflowConfig, WandbConfig
    from raylm.config.objective import ObjectiveConfig
    from raylm.config.rollout import RewardConfig, RolloutConfig
    from raylm.config.score import ScoreConfig
    from raylm.config.search_space import DimensionConfig
    from raylm.config.serving import LimitsConfig, ModelArgs, ServeConfig
    from raylm.config.shared import ClusterConfig, ModelConfig, RopeConfig, RunConfig
    from raylm.config.speculative import SpeculationConfig
    from raylm.config.sweep import BudgetConfig, ResourcesConfig, SchedulerConfig, SearchConfig, SweepConfig
    from raylm.config.train import TrainConfig
    from raylm.config.trainer import (
        CheckpointConfig,
        DeepspeedConfig,
        ExportConfig,
        FsdpConfig,
        LisaConfig,
        LoraConfig,
        LossConfig,
        OptimizerConfig,
        ScheduleConfig,
        TrainerConfig,
    )
    from raylm.config.ui import UiConfig
    from raylm.config.vocabulary import VocabularyConfig
    from raylm.evaluation.judge import JudgeResult
    from raylm.evaluation.run import EvaluationResult
    from raylm.inference.generate import GenerateResult
    from raylm.inference.score import ScoreResult
    from raylm.runs.reports.explain import ExplainedRow
    from raylm.serving.deploy import Deployment
    from raylm.serving.server import Endpoint
    from raylm.serving.verify import Verification
    from raylm.training.callbacks.base import Callback, Run, StepResult
    from raylm.training.export import ExportResult
    from raylm.training.planning.plan import Plan
    from raylm.training.replay import Replay
    from raylm.training.result import TrainResult
    from raylm.tuning.results import SweepResult
    from raylm.ui.server.run import UiEndpoint
    from raylm.weights.gguf_export import GgufResult
    from raylm.weights.merge import MergeResult
    from raylm.weights.quantization.quantize import QuantizeResult
    from raylm.weights.vocabulary.extend import VocabularyResult

__all__ = [
    "BudgetConfig",
    "Callback",
    "ChatConfig",
    "CheckpointConfig",
    "CheckpointError",
    "ClusterConfig",
    "ClusterError",
    "ConfigError",
    "DataConfig",
    "DataError",
    "DeepspeedConfig",
    "Deployment",
    "DimensionConfig",
    "Endpoint",
    "EvalSourceConfig",
    "EvaluateConfig",
    "EvaluationResult",
    "ExplainedRow",
    "ExportConfig",
    "ExportResult",
    "FsdpConfig",
    "GenerateConfig",
    "GenerateResult",
    "GgufResult",
    "JudgeConfig",
    "JudgeResult",
    "LimitsConfig",
    "LisaConfig",
    "LoraConfig",
    "LossConfig",
    "MergeResult",
    "MetricsConfig",
    "MissingVllmError",
    "MlflowConfig",
    "ModelArgs",
    "ModelConfig",
    "ModelError",
    "ObjectiveConfig",
    "OptimizerConfig",
    "PeriodicEvaluationConfig",
    "Plan",
    "QuantizeResult",
    "RaylmError",
    "Replay",
    "ResourcesConfig",
    "RewardConfig",
    "RolloutConfig",
    "RopeConfig",
    "Run",
    "RunConfig",
    "RunDirError",
    "ScheduleConfig",
    "SchedulerConfig",
    "ScoreConfig",
    "ScoreResult",
    "SearchConfig",
    "ServeConfig",
    "ServingError",
    "SourceConfig",
    "SpeculationConfig",
    "StepResult",
    "SweepConfig",
    "SweepResult",
    "TrainConfig",
    "TrainResult",
    "TrainerConfig",
    "TrainingError",
    "UiConfig",
    "UiEndpoint",
    "Verification",
    "VocabularyConfig",
    "VocabularyResult",
    "WandbConfig",
    "__version__",
    "chat",
    "compare",
    "connect",
    "deploy",
    "evaluate",
    "explain",
    "export",
    "export_gguf",
    "extend_vocabulary",
    "generate",
    "judge",
    "merge_adapter",
    "plan",
    "push_to_hub",
    "quantize",
    "replay",
    "score",
    "serve",
    "serve_ui",
    "sweep",
    "train",
    "verify",
]

_CLASSES = {
    "raylm.config.chat": ["ChatConfig"],
    "raylm.config.data": ["DataConfig", "EvalSourceConfig", "SourceConfig"],
    "raylm.config.evaluation": ["EvaluateConfig", "JudgeConfig", "PeriodicEvaluationConfig"],
    "raylm.config.generate": ["GenerateConfig"],
    "raylm.config.metrics": ["MetricsConfig", "MlflowConfig", "WandbConfig"],
    "raylm.config.objective": ["ObjectiveConfig"],
    "raylm.config.rollout": ["RewardConfig", "RolloutConfig"],
    "raylm.config.score": ["ScoreConfig"],
    "raylm.config.search_space": ["DimensionConfig"],
    "raylm.config.serving": ["LimitsConfig", "ModelArgs", "ServeConfig"],
    "raylm.config.shared": ["ClusterConfig", "ModelConfig", "RopeConfig", "RunConfig"],
    "raylm.config.speculative": ["SpeculationConfig"],
    "raylm.config.sweep": ["BudgetConfig", "ResourcesConfig", "SchedulerConfig", "SearchConfig", "SweepConfig"],
    "raylm.config.train": ["TrainConfig"],
    "raylm.config.trainer": [
        "CheckpointConfig",
        "DeepspeedConfig",
        "ExportConfig",
        "FsdpConfig",
        "LisaConfig",
        "LoraConfig",
        "LossConfig",
        "OptimizerConfig",
        "ScheduleConfig",
        "TrainerConfig",
    ],
    "raylm.config.ui": ["UiConfig"],
    "raylm.config.vocabulary": ["VocabularyConfig"],
    "raylm.evaluation.judge": ["JudgeResult"],
    "raylm.evaluation.run": ["EvaluationResult"],
    "raylm.inference.generate": ["GenerateResult"],
    "raylm.inference.score": ["ScoreResult"],
    "raylm.runs.reports.explain": ["ExplainedRow"],
    "raylm.serving.deploy": ["Deployment"],
    "raylm.serving.server": ["Endpoint"],
    "raylm.serving.verify": ["Verification"],
    "raylm.training.callbacks.base": ["Callback", "Run", "StepResult"],
    "raylm.training.export": ["ExportResult"],
    "raylm.training.planning.plan": ["Plan"],
    "raylm.training.replay": ["Replay"],
    "raylm.training.result": ["TrainResult"],
    "raylm.tuning.results": ["SweepResult"],
    "raylm.ui.server.run": ["UiEndpoint"],
    "raylm.weights.gguf_export": ["GgufResult"],
    "raylm.weights.merge": ["MergeResult"],
    "raylm.weights.quantization.quantize": ["QuantizeResult"],
    "raylm.weights.vocabulary.extend": ["VocabularyResult"],
}
"""Module -> the classes that are imported from it when they are first used."""

turn_off_hub_kernels()
# peft imports bitsandbytes. On CPUs, it warns of a missing package that only speeds up 4-bit inference.
logging.getLogger("bitsandbytes.backends.cpu.ops").setLevel(logging.ERROR)


def _import_class(name: str) -> type:
    """Returns a class of `_CLASSES`. Raises AttributeError for other names."""
    for module, names in _CLASSES.items():
        if name in names:
            return getattr(importlib.import_module(module), name)
    raise AttributeError(f"module 'raylm' has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__


if not TYPE_CHECKING:  # type checkers would accept every misspelled name of a module with `__getattr__`
    __getattr__ = _import_class
