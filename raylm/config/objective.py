"""The `objective` section: what training optimizes, and which kind of rows it needs.

In YAML, the section is flat (`ObjectiveConfig`), and a key that is not set has the default of the selected objective.
`ObjectiveConfig.settings` resolves it to a frozen dataclass with only the hyperparameters of that objective.
"""

from dataclasses import dataclass, fields, replace
from typing import Annotated, ClassVar, Literal, Self

from pydantic import Field, model_validator

from raylm.config.base import BaseConfig, LocalPath, Location, Mark, NamesCode

SUPERVISED = "supervised"
PAIRS = "pairs"
LABELED = "labeled"
PROMPTS = "prompts"
ROW_KINDS = {
    SUPERVISED: "conversations or texts",
    PAIRS: "preference pairs (a chosen and a rejected completion)",
    LABELED: "completions with a label (true or false)",
    PROMPTS: "prompts",
}
"""Kind of training rows -> its name in messages."""
_PAIR_METRICS = ("accuracy", "rewards/margins", "rewards/chosen", "rewards/rejected")


ObjectiveName = Literal[
    "sft",
    "dpo",
    "ipo",
    "simpo",
    "orpo",
    "kto",
    "reward",
    "grpo",
    "dr_grpo",
    "rloo",
    "dapo",
    "gspo",
    "cispo",
    "raft",
    "online_dpo",
    "distill",
    "online_distill",
]


AdvantageEstimator = Literal["standardized", "centered", "leave_one_out", "best"]
LossAverage = Literal["sequences", "tokens", "constant"]
ImportanceSamplingLevel = Literal["token", "sequence", "none"]
KlDirection = Literal["forward", "reverse"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectiveSettings:
    """A loss's hyperparameters. Each field is a key of ObjectiveConfig, which documents it."""

    METRICS: ClassVar[tuple[str, ...]] = ()
    """The metrics that the objective returns after its loss, in order."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SftSettings(ObjectiveSettings):
    """Settings of supervised fine-tuning, with the next-token loss or a custom loss."""

    function: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class DpoSettings(ObjectiveSettings):
    """Hyperparameters of DPO, offline and online."""

    METRICS = _PAIR_METRICS
    beta: float = 0.1
    label_smoothing: float = 0.0
    robust: bool = False
    length_normalized: bool = False
    nll_weight: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class IpoSettings(ObjectiveSettings):
    """Hyperparameters of IPO."""

    METRICS = _PAIR_METRICS
    beta: float = 0.1
    nll_weight: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class SimpoSettings(ObjectiveSettings):
    """Hyperparameters of SimPO."""

    METRICS = _PAIR_METRICS
    beta: float = 2.5
    margin: float = 1.375
    nll_weight: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class OrpoSettings(ObjectiveSettings):
    """Hyperparameters of ORPO."""

    METRICS = _PAIR_METRICS
    beta: float = 0.1


@dataclass(frozen=True, slots=True, kw_only=True)
class KtoSettings(ObjectiveSettings):
    """Hyperparameters of KTO."""

    METRICS = ("accuracy", "rewards/margins", "kl")
    beta: float = 0.1
    desirable_weight: float = 1.0
    undesirable_weight: float = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RewardModelSettings(ObjectiveSettings):
    """Hyperparameters for training a reward model."""

    METRICS = _PAIR_METRICS
    center_rewards_coefficient: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class PolicyGradientSettings(ObjectiveSettings):
    """Hyperparameters of GRPO and its variants, with GRPO's defaults."""

    METRICS = ("clip_ratio", "sampling_logp_difference", "kl")
    advantages: AdvantageEstimator = "standardized"
    average: LossAverage = "tokens"
    importance_sampling_level: ImportanceSamplingLevel = "token"
    clip_low: float = 0.2
    clip_high: float = 0.2
    keep_clipped: bool = False
    kl_weight: float = 0.0
    mask_truncated_completions: bool = False
    overlong_tokens: int = 0
    dynamic_sampling: bool = False
    teacher: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class DistillationSettings(ObjectiveSettings):
    """Settings of distillation, on a dataset or on-policy."""

    METRICS = ("teacher_agrees",)
    teacher: str | None = None
    divergence: KlDirection = "forward"


@dataclass(frozen=True, slots=True)
class ObjectiveSpec:
    """Properties of an objective.

    Attributes:
        row_kind: The kind of training rows, a key of ROW_KINDS.
        defaults: Its default settings. Their class selects the loss, and their fields are the keys that it accepts.
        needs_reference: Needs the log-probabilities of the dataset under the reference model.
        scores: Trains a model that has a score head in place of the output layer.
        rate_factor: Its learning rate relative to SFT's (optim/learning_rate.py). Preference and policy-gradient
            objectives should move the model only a little.
    """

    row_kind: str
    defaults: ObjectiveSettings
    needs_reference: bool = False
    scores: bool = False
    rate_factor: float = 0.1

    @property
    def setting_names(self) -> list[str]:
        """The keys of the section that the objective uses."""
        return [field.name for field in fields(self.defaults)]


OBJECTIVES = {
    "sft": ObjectiveSpec(SUPERVISED, SftSettings(), rate_factor=1),
    "dpo": ObjectiveSpec(PAIRS, DpoSettings(), needs_reference=True),
    "ipo": ObjectiveSpec(PAIRS, IpoSettings(), needs_reference=True),
    "simpo": ObjectiveSpec(PAIRS, SimpoSettings()),
    "orpo": ObjectiveSpec(PAIRS, OrpoSettings()),
    "kto": ObjectiveSpec(LABELED, KtoSettings(), needs_reference=True),
    "reward": ObjectiveSpec(PAIRS, RewardModelSettings(), scores=True, rate_factor=0.3),
    "grpo": ObjectiveSpec(PROMPTS, PolicyGradientSettings()),
    "dr_grpo": ObjectiveSpec(PROMPTS, PolicyGradientSettings(advantages="centered", average="constant")),
    "rloo": ObjectiveSpec(PROMPTS, PolicyGradientSettings(advantages="leave_one_out", average="constant")),
    "dapo": ObjectiveSpec(
        PROMPTS,
        PolicyGradientSettings(clip_high=0.28, mask_truncated_completions=True, dynamic_sampling=True),
    ),
    "gspo": ObjectiveSpec(
        PROMPTS,
        PolicyGradientSettings(
            average="sequences", importance_sampling_level="sequence", clip_low=3e-4, clip_high=4e-4
        ),
    ),
    "cispo": ObjectiveSpec(PROMPTS, PolicyGradientSettings(clip_low=1.0, clip_high=4.0, keep_clipped=True)),
    "raft": ObjectiveSpec(
        PROMPTS,
        PolicyGradientSettings(advantages="best", importance_sampling_level="none"),
        rate_factor=1,
    ),
    "online_dpo": ObjectiveSpec(PROMPTS, DpoSettings()),
    "distill": ObjectiveSpec(SUPERVISED, DistillationSettings(divergence="forward"), rate_factor=1),
    "online_distill": ObjectiveSpec(PROMPTS, DistillationSettings(divergence="reverse"), rate_factor=1),
}


class ObjectiveConfig(BaseConfig):
    """What training optimizes (docs/alignment.md). Defaults depend on the objective and are shown in parentheses."""

    MAIN_SETTING = "name"

    name: ObjectiveName = "sft"
    """Training objective. `sft` is supervised fine-tuning. `dpo`, `ipo`, `simpo`, `orpo`, `kto` and `reward` learn from
    preferences (docs/alignment.md), and `distill` and `online_distill` from a teacher (docs/distillation.md). The rest
    are online RL, and need the `rollout` section (docs/online-training.md). Of those, all but `raft` and `online_dpo`
    are policy gradients, which differ only in their defaults for the settings below."""
    function: NamesCode[LocalPath] | None = None
    """`sft`: a custom loss, as `file.py:name` (docs/training.md#your-own-loss). Evaluation still uses the next-token
    loss."""
    teacher: Annotated[Location | None, Mark.MODEL] = None
    """Teacher for `distill` and `online_distill`: a Hub ID, folder or run directory. It must use the same ID for each
    of the student's tokens. For policy gradients, it replaces the initial weights as the KL reference model."""
    teacher_revision: str | None = None
    """Branch, tag or commit of the teacher on the Hub."""
    teacher_trust_remote_code: bool = False
    """Run Python code from the teacher's repository. Enable it only for authors you trust."""
    divergence: KlDirection | None = None
    """`distill` and `online_distill`: direction of the KL divergence. With `forward`, the model learns all tokens that
    the teacher finds likely (the default for `distill`). With `reverse`, it avoids tokens that the teacher finds
    unlikely (the default for `online_distill`)."""
    beta: Annotated[float, Field(gt=0)] | None = None
    """`dpo` and `kto`: how strongly the model is kept close to the reference model (0.1). `ipo`: the same, called tau
    in the paper (0.1). `simpo`: scale of the rewards (2.5). `orpo`: weight of the odds-ratio term (0.1)."""
    margin: Annotated[float, Field(ge=0)] | None = None
    """`simpo`: target difference between the rewards of the chosen and the rejected completion (1.375)."""
    label_smoothing: Annotated[float, Field(ge=0, lt=0.5)] | None = None
    """`dpo`: fraction of pairs assumed to be mislabeled (0)."""
    robust: bool | None = None
    """`dpo`: handle mislabeled pairs with robust DPO's unbiased loss instead of conservative DPO's smoothed loss
    (false)."""
    length_normalized: bool | None = None
    """`dpo`: average token log-probabilities instead of summing them (false). Needs a larger `beta`, around 5."""
    nll_weight: Annotated[float, Field(ge=0)] | None = None
    """`dpo`, `ipo` and `simpo`: weight of a next-token loss on the chosen completion (0), which keeps its probability
    from falling."""
    center_rewards_coefficient: Annotated[float, Field(ge=0)] | None = None
    """`reward`: weight of the squared sum of both rewards (0), which keeps rewards near 0. A common value is 0.01."""
    desirable_weight: Annotated[float, Field(gt=0)] | None = None
    """`kto`: weight of good completions (1)."""
    undesirable_weight: Annotated[float, Field(gt=0)] | None = None
    """`kto`: weight of bad completions (1)."""
    advantages: AdvantageEstimator | None = None
    """Policy gradients: how rewards become advantages. `centered`: reward minus the mean of the prompt's rollouts.
    `standardized`: the same, divided by their standard deviation. `leave_one_out`: reward minus the mean of the other
    rollouts. `best`: 1 for the rollout with the highest reward, 0 for the others."""
    average: LossAverage | None = None
    """Policy gradients: `sequences`: mean over the tokens of each rollout, then over rollouts. `tokens`: mean over all
    tokens, so long rollouts have more weight. `constant`: sum over the tokens divided by `rollout.max_tokens`, then the
    mean over rollouts."""
    importance_sampling_level: ImportanceSamplingLevel | None = None
    """Policy gradients: whether the importance ratio between the current and rollout policies is computed per token or
    per sequence. `none`: no correction."""
    clip_low: Annotated[float, Field(ge=0, le=1)] | None = None
    """Policy gradients: clip the importance ratio from below at 1 - clip_low."""
    clip_high: Annotated[float, Field(gt=0)] | None = None
    """Policy gradients: clip the importance ratio from above at 1 + clip_high."""
    keep_clipped: bool | None = None
    """Policy gradients: keep the gradient of clipped tokens, using the clipped ratio as a constant weight. If false,
    they get no gradient."""
    kl_weight: Annotated[float, Field(ge=0)] | None = None
    """Policy gradients: weight of the KL penalty against the reference model (0). Above 0, each rank keeps the initial
    weights in host memory and runs an extra forward pass with them each step."""
    mask_truncated_completions: bool | None = None
    """Policy gradients: don't train on completions that hit `rollout.max_tokens`, or on conversations that contain one
    or were cut short by a limit."""
    overlong_tokens: Annotated[int, Field(ge=0)] | None = None
    """Policy gradients: length penalty that grows linearly to 1 over this many tokens before `rollout.max_tokens`
    (0)."""
    dynamic_sampling: bool | None = None
    """Policy gradients: replace prompts whose rollouts all get the same reward, since they give no gradient. Tries up
    to three times."""

    @property
    def spec(self) -> ObjectiveSpec:
        """Properties of the objective."""
        return OBJECTIVES[self.name]

    @property
    def is_online(self) -> bool:
        """Whether the model generates its completions during training."""
        return self.spec.row_kind == PROMPTS

    @property
    def distills(self) -> bool:
        """Whether the loss compares the model with a teacher."""
        return isinstance(self.spec.defaults, DistillationSettings)

    @property
    def needs_rewards(self) -> bool:
        """Whether rollouts must have rewards. Otherwise, rewards are only measured."""
        return not (self.is_online and self.distills)

    @property
    def compares_online(self) -> bool:
        """Whether rollouts need log-probabilities under the initial weights, which are the reference model."""
        if settings := self.policy_gradient:
            return bool(settings.kl_weight) and not self.teacher
        return self.name == "online_dpo"

    @property
    def settings(self) -> ObjectiveSettings:
        """The settings that the objective uses, including defaults."""
        overrides = {key: getattr(self, key) for key in self.spec.setting_names if getattr(self, key) is not None}
        return replace(self.spec.defaults, **overrides)

    @property
    def policy_gradient(self) -> PolicyGradientSettings | None:
        """`settings` if the objective is GRPO or one of its variants, else None."""
        settings = self.settings
        return settings if isinstance(settings, PolicyGradientSettings) else None

    def describe_kind_mismatch(self, kind: str) -> tuple[str, str] | None:
        """Returns the problem and the remedy if the objective cannot train on rows of this kind, else None."""
        if kind == self.spec.row_kind:
            return None
        alternatives = " or ".join(name for name, spec in OBJECTIVES.items() if spec.row_kind == kind)
        problem = f"{ROW_KINDS[kind]} cannot be used with objective={self.name}, which needs "
        remedy = f"Set objective={alternatives}, or use other data."
        if kind == LABELED and self.spec.row_kind == SUPERVISED:
            remedy = (
                f"Set objective={alternatives} if `label` marks good and bad completions. To ignore it and train "
                "on every row, set `columns.response=completion`. For rows with messages, set the dataset's format to "
                "conversation or prompt_completion instead."
            )
        return f"{problem}{ROW_KINDS[self.spec.row_kind]}.", remedy

    @model_validator(mode="after")
    def check_settings(self) -> Self:
        for key in type(self).model_fields:
            if key.startswith("teacher_"):
                if getattr(self, key) and not self.teacher:
                    raise ValueError(f"{key} needs objective.teacher. Set it, or remove {key}")
            elif key != "name" and getattr(self, key) is not None and key not in self.spec.setting_names:
                used = ", ".join(self.spec.setting_names)
                is_kl_weight = key == "beta" and "kl_weight" in self.spec.setting_names  # TRL's name
                remedy = f"Set kl_weight={self.beta:g} instead" if is_kl_weight else "Remove it"
                raise ValueError(f"{key} is not used by objective={self.name}, which uses {used}. {remedy}")
        return self

    @model_validator(mode="after")
    def check_robust(self) -> Self:
        if self.robust and not self.label_smoothing:
            raise ValueError("robust=true needs label_smoothing, the fraction of swapped pairs. Set both")
        return self
