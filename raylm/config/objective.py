"""The `objective` section: what training optimizes, and which kind of rows it needs."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, Self

from pydantic import Field, model_validator

from raylm.config.base import BaseConfig, Location

SUPERVISED = "sequences"
PAIRS = "pairs"
LABELED = "labeled answers"
PROMPTS = "prompts"
ROW_KINDS = {
    SUPERVISED: "conversations or texts",
    PAIRS: "preference pairs (a chosen and a rejected answer)",
    LABELED: "answers with a label (true or false)",
    PROMPTS: "prompts",
}
"""Kind of training rows -> its name in messages."""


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


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectiveSpec:
    """Properties of an objective.

    rows: the kind of training rows, a key of ROW_KINDS.
    settings: keys of the section that the objective uses -> default.
    needs_reference: compares log-probabilities with those of the model before training.
    scores: trains a model that has a score head in place of the output layer.
    """

    row_kind: str
    settings: Mapping[str, Any] = field(default_factory=dict)
    needs_reference: bool = False
    scores: bool = False


def _policy(**settings: Any) -> ObjectiveSpec:
    """Returns an objective that trains on rewarded answers of the model itself. settings: other defaults than GRPO."""
    defaults = {
        "advantages": "standardized",
        "average": "sequences",
        "importance_sampling_level": "token",
        "clip_low": 0.2,
        "clip_high": 0.2,
        "keep_clipped": False,
        "kl_weight": 0.0,
        "mask_truncated_completions": False,
        "overlong_tokens": 0,
        "dynamic_sampling": False,
        "teacher": None,
    }
    return ObjectiveSpec(row_kind=PROMPTS, settings=defaults | settings)


_DPO = {"beta": 0.1, "label_smoothing": 0.0, "robust": False, "length_normalized": False, "nll_weight": 0.0}

OBJECTIVES = {
    "sft": ObjectiveSpec(row_kind=SUPERVISED, settings={"function": None}),
    "dpo": ObjectiveSpec(row_kind=PAIRS, needs_reference=True, settings=_DPO),
    "ipo": ObjectiveSpec(row_kind=PAIRS, needs_reference=True, settings={"beta": 0.1, "nll_weight": 0.0}),
    "simpo": ObjectiveSpec(row_kind=PAIRS, settings={"beta": 2.5, "margin": 1.375, "nll_weight": 0.0}),
    "orpo": ObjectiveSpec(row_kind=PAIRS, settings={"beta": 0.1}),
    "kto": ObjectiveSpec(
        row_kind=LABELED,
        needs_reference=True,
        settings={"beta": 0.1, "desirable_weight": 1.0, "undesirable_weight": 1.0},
    ),
    "reward": ObjectiveSpec(row_kind=PAIRS, settings={"center_rewards_coefficient": 0.0}, scores=True),
    "grpo": _policy(),
    "dr_grpo": _policy(advantages="centered", average="constant"),
    "rloo": _policy(advantages="leave_one_out", average="constant"),
    "dapo": _policy(average="tokens", clip_high=0.28, mask_truncated_completions=True, dynamic_sampling=True),
    "gspo": _policy(importance_sampling_level="sequence", clip_low=3e-4, clip_high=4e-4),
    "cispo": _policy(average="tokens", clip_low=1.0, clip_high=4.0, keep_clipped=True),
    "raft": _policy(advantages="best", average="tokens", importance_sampling_level="none"),
    "online_dpo": ObjectiveSpec(row_kind=PROMPTS, settings=_DPO),
    "distill": ObjectiveSpec(row_kind=SUPERVISED, settings={"teacher": None, "divergence": "forward"}),
    "online_distill": ObjectiveSpec(row_kind=PROMPTS, settings={"teacher": None, "divergence": "reverse"}),
}


class ObjectiveConfig(BaseConfig):
    """What training optimizes (docs/alignment.md). The defaults of the settings depend on the objective; they are given
    in parentheses."""

    name: ObjectiveName = "sft"
    """`sft`: next-token loss. `dpo`, `ipo`, `simpo` and `orpo`: preference training on pairs of a chosen and a rejected
    answer. `kto`: preference training on single answers with a label, good or bad. `reward`: trains a reward model on
    pairs. The others train on answers that the model generates, and need the section `rollout`
    (docs/online-training.md). `grpo`, `dr_grpo`, `rloo`, `dapo`, `gspo` and `cispo`: policy gradients, which differ in
    the defaults of the settings below. `raft`: next-token loss on the best answer to each prompt. `online_dpo`: DPO on
    the best and the worst answer. `distill` and `online_distill`: the model learns the distribution of a larger one, on
    the answers of the dataset or on its own (docs/distillation.md)."""
    function: Location | None = None
    """`sft`: your own loss, as `file.py:name`: a function of the log-probabilities of the trained tokens that returns
    the loss of each (docs/training.md). Evaluations still measure the next-token loss."""
    teacher: Location | None = None
    """`distill` and `online_distill`: the model to learn from: hub id, folder or run directory. Each token of the model
    must have the same id in it. Policy gradients: the model of the KL term, in place of the model before training."""
    teacher_revision: str | None = None
    """Branch, tag or commit of the teacher on the hub."""
    teacher_trust_remote_code: bool = False
    """Run Python code from the repository of the teacher. Enable it only for authors you trust."""
    divergence: Literal["forward", "reverse"] | None = None
    """`distill` and `online_distill`: direction of the KL divergence. `forward`: the model covers all that the teacher
    may say (the default of `distill`). `reverse`: it avoids what the teacher would not say (the default of
    `online_distill`)."""
    beta: Annotated[float, Field(gt=0)] | None = None
    """`dpo` and `kto`: how strongly the model is kept close to the reference model (0.1). `ipo`: the same, called tau
    in the paper (0.1). `simpo`: scale of the rewards (2.5). `orpo`: weight of the odds-ratio term (0.1)."""
    margin: Annotated[float, Field(ge=0)] | None = None
    """`simpo`: target difference between the rewards of the chosen and the rejected answer (1.375)."""
    label_smoothing: Annotated[float, Field(ge=0, lt=0.5)] | None = None
    """`dpo`: assumed fraction of pairs whose answers are swapped (0)."""
    robust: bool | None = None
    """`dpo`: use the unbiased loss for swapped pairs (robust DPO) instead of the smoothed one, which is conservative
    DPO (false)."""
    length_normalized: bool | None = None
    """`dpo`: use the mean log-probability of the tokens instead of the sum (false). It needs a larger `beta`, about 5.
    """
    nll_weight: Annotated[float, Field(ge=0)] | None = None
    """`dpo`, `ipo` and `simpo`: weight of the next-token loss of the chosen answer (0). It keeps the probability of the
    chosen answer from falling."""
    center_rewards_coefficient: Annotated[float, Field(ge=0)] | None = None
    """`reward`: weight of the squared sum of both rewards (0), which keeps rewards near 0. A common value is 0.01."""
    desirable_weight: Annotated[float, Field(gt=0)] | None = None
    """`kto`: weight of good answers (1)."""
    undesirable_weight: Annotated[float, Field(gt=0)] | None = None
    """`kto`: weight of bad answers (1)."""
    advantages: Literal["standardized", "centered", "leave_one_out", "best"] | None = None
    """Policy gradients: how rewards become advantages. `centered`: reward minus the mean of the prompt's answers.
    `standardized`: the same, divided by their standard deviation. `leave_one_out`: reward minus the mean of the other
    answers. `best`: 1 for the answer with the highest reward, 0 for the others."""
    average: Literal["sequences", "tokens", "constant"] | None = None
    """Policy gradients: `sequences`: mean over the tokens of each answer, then over answers. `tokens`: mean over all
    tokens, so long answers have more weight. `constant`: sum over the tokens divided by `rollout.max_tokens`, then the
    mean over answers."""
    importance_sampling_level: Literal["token", "sequence", "none"] | None = None
    """Policy gradients: importance ratio between the trained model and the one that generated the answers, for each
    token or for each answer. `none`: no correction."""
    clip_low: Annotated[float, Field(ge=0, le=1)] | None = None
    """Policy gradients: the lower limit of the ratio is 1 - clip_low."""
    clip_high: Annotated[float, Field(gt=0)] | None = None
    """Policy gradients: the upper limit of the ratio is 1 + clip_high."""
    keep_clipped: bool | None = None
    """Policy gradients: tokens beyond the limits keep their gradient, with the limited ratio as a constant weight. If
    false, they have no gradient."""
    kl_weight: Annotated[float, Field(ge=0)] | None = None
    """Policy gradients: weight of the KL divergence from the model before training (0). Above 0, each step needs a
    forward pass with the initial weights, of which each rank keeps a copy in host memory."""
    mask_truncated_completions: bool | None = None
    """Policy gradients: do not train on answers that reached `rollout.max_tokens`, or on conversations that have
    such an answer or that a limit has ended."""
    overlong_tokens: Annotated[int, Field(ge=0)] | None = None
    """Policy gradients: number of tokens before `rollout.max_tokens` within which the reward falls linearly by up to 1
    (0)."""
    dynamic_sampling: bool | None = None
    """Policy gradients: replace prompts whose answers all have the same reward by other prompts, in up to three
    attempts. Such prompts have no gradient."""

    @property
    def spec(self) -> ObjectiveSpec:
        """Properties of the objective."""
        return OBJECTIVES[self.name]

    @property
    def is_online(self) -> bool:
        """Whether the model generates the answers during training."""
        return self.spec.row_kind == PROMPTS

    @property
    def distills(self) -> bool:
        """Whether the loss compares the model with a teacher."""
        return "divergence" in self.spec.settings

    @property
    def needs_rewards(self) -> bool:
        """Whether the answers of section `rollout` must have rewards. Otherwise, rewards are only measured."""
        return not (self.is_online and self.distills)

    @property
    def compares_online(self) -> bool:
        """Whether generated answers are compared with the model before training."""
        return self.name == "online_dpo" or bool(self.settings.get("kl_weight") and not self.teacher)

    @property
    def settings(self) -> dict[str, Any]:
        """Settings that the objective uses, including defaults."""
        return {
            key: default if getattr(self, key) is None else getattr(self, key)
            for key, default in self.spec.settings.items()
        }

    def describe_kind_mismatch(self, kind: str) -> tuple[str, str] | None:
        """Returns the problem and the remedy if the objective cannot train on rows of this kind, else None."""
        if kind == self.spec.row_kind:
            return None
        fitting = " or ".join(name for name, row in OBJECTIVES.items() if row.row_kind == kind)
        problem = f"{ROW_KINDS[kind]} cannot be used with objective.name={self.name}, which needs "
        return f"{problem}{ROW_KINDS[self.spec.row_kind]}.", f"Set objective.name={fitting}, or use other data."

    @model_validator(mode="after")
    def check_settings(self) -> Self:
        for key in type(self).model_fields:
            if key.startswith("teacher_"):
                if getattr(self, key) and not self.teacher:
                    raise ValueError(f"{key} needs objective.teacher. Set it, or remove {key}")
            elif key != "name" and getattr(self, key) is not None and key not in self.spec.settings:
                used = ", ".join(self.spec.settings) or "no other key"
                raise ValueError(f"{key} is not used by objective.name={self.name}, which uses {used}. Remove it")
        return self

    @model_validator(mode="after")
    def check_robust(self) -> Self:
        if self.robust and not self.label_smoothing:
            raise ValueError("robust=true needs label_smoothing, the fraction of swapped pairs. Set both")
        return self
