"""Compares the models of a learning curve, and says in one sentence what the comparison shows.

An effect counts only if it is larger than both kinds of noise. The paired test of `raylm evaluate` covers the choice of
the held-out rows, and the difference between two seeds covers the training. Two seeds give only a rough estimate, so
the test must also pass with each of them.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from raylm.data.duplicates.search import NearDuplicates
from raylm.evaluation.statistics import METRICS, Difference, Estimate, Line, compare_paired, estimate_metric
from raylm.evaluation.verdicts import Verdict, decide_verdict
from raylm.utils.formatting import format_count

MAX_SHORT_TOKENS = 16
"""Length of an answer up to which it is usually a label, a number or a name, which has one correct wording."""
_MIN_SHORT_RATIO = 0.9
_MIN_GROWTH = 1.5
"""Minimum ratio between the rows that two trials have seen, for their difference to count as a doubling."""


@dataclass(frozen=True, slots=True)
class Measurement:
    """A model, and its result for each held-out row.

    trial: its number; None for the base model.
    rows, steps: different rows that it was trained on, and its steps.
    lines: results of `raylm evaluate`. Empty if there is a problem.
    problem: why it has no results, as a clause.
    near_duplicates: the held-out rows that nearly repeat one of its training rows, if they were searched for.
    """

    name: str
    trial: int | None = None
    rows: int | None = None
    steps: int | None = None
    lines: Sequence[Line] = ()
    problem: str = ""
    near_duplicates: NearDuplicates | None = None


@dataclass(frozen=True, slots=True)
class Measurements:
    """The six models. prompted: the base model with examples. reseeded: as `full`, with another seed."""

    base: Measurement
    prompted: Measurement
    quarter: Measurement
    half: Measurement
    full: Measurement
    reseeded: Measurement

    @property
    def models(self) -> list[Measurement]:
        """All of them, in the order of the table."""
        return [self.base, self.prompted, self.quarter, self.half, self.full, self.reseeded]


@dataclass(frozen=True, slots=True)
class CurvePoint:
    """A model in the table of a learning curve. It has no scores if it was not measured.

    trial, rows, steps: see Measurement.
    nll: loss in nats per token.
    accuracy: fraction of the rows whose answer greedy decoding reproduces exactly.
    difference, verdict: the metric of the curve, compared with that of the base model.
    """

    name: str
    trial: int | None
    rows: int | None
    steps: int | None
    nll: Estimate | None = None
    accuracy: Estimate | None = None
    difference: Difference | None = None
    verdict: Verdict | None = None


@dataclass(frozen=True, slots=True)
class LearningCurve:
    """The result of a learning curve.

    metric: `accuracy` if the answers are short, else `nll`.
    num_rows: held-out rows on which all models are compared.
    points: the base model, the base model with examples, and the four trials.
    more_data: effect of the last doubling of the data: better, worse, or cannot tell.
    doubling: the metric with all rows minus that with half of them.
    seed_difference: size of the difference between the two seeds.
    conclusion: the sentence.
    """

    metric: str
    num_rows: int
    points: list[CurvePoint]
    more_data: Verdict
    doubling: Difference | None
    seed_difference: float | None
    notes: list[str]
    conclusion: str


def conclude(measurements: Measurements) -> LearningCurve:
    """Compares the models on the rows that all of them have scored."""
    aligned = Measurements(*_keep_common_rows(measurements.models))
    comparison = _Comparison(aligned, _choose_metric(aligned))
    clauses = [comparison.describe_doubling(), *comparison.describe_gain()]
    num_rows = max(len(model.lines) for model in aligned.models)
    return LearningCurve(
        metric=comparison.metric,
        num_rows=num_rows,
        points=[comparison.build_point(model) for model in aligned.models],
        more_data=comparison.judge_doubling(),
        doubling=comparison.compare(aligned.half, aligned.full),
        seed_difference=comparison.seed_difference,
        notes=_list_notes(comparison, max(len(model.lines) for model in measurements.models) - num_rows),
        conclusion=f"{'; '.join(clauses)}.",
    )


def format_change(metric: str, value: float, *, sign: str = "+") -> str:
    """Formats a difference without its unit: in percentage points, or in nats per token."""
    return f"{100 * value:{sign}.1f}" if metric == "accuracy" else f"{value:{sign}.3g}"


def _keep_common_rows(models: Sequence[Measurement]) -> list[Measurement]:
    """Returns the models with the same rows, each with the key `correct` that an accuracy needs."""
    scored = [{line["id"] for line in model.lines if "error" not in line} for model in models]
    common = set.intersection(*filter(None, scored)) if any(scored) else set()
    aligned = []
    for model, ids in zip(models, scored, strict=True):
        lines = [{**line, "correct": line["is_greedy"]} for line in model.lines if ids and line["id"] in common]
        problem = model.problem or ("" if lines else "its loss is not finite, or its rows cannot be scored")
        aligned.append(replace(model, lines=lines, problem=problem))
    return aligned


def _choose_metric(measurements: Measurements) -> str:
    """Returns `accuracy` if nearly all answers are short, unless no model reproduces any. The choice ignores the
    differences between the models, so it does not favor a verdict."""
    lines = [line for model in measurements.models for line in model.lines]
    num_short = sum(line["tokens"] <= MAX_SHORT_TOKENS for line in lines)
    is_meaningful = num_short >= _MIN_SHORT_RATIO * len(lines) and any(line["correct"] for line in lines)
    return "accuracy" if is_meaningful else "nll"


@dataclass(frozen=True, slots=True)
class _Comparison:
    """Models with the same rows, and the metric by which they are compared."""

    models: Measurements
    metric: str

    @property
    def seed_difference(self) -> float | None:
        """Size of the difference between the two seeds. None if one has no results."""
        difference = self.compare(self.models.full, self.models.reseeded)
        return abs(difference.value) if difference else None

    def compare(self, old: Measurement, new: Measurement) -> Difference | None:
        """Returns new minus old. None if one has no results."""
        return compare_paired(METRICS[self.metric], old.lines, new.lines) if old.lines and new.lines else None

    def test(self, old: Measurement, new: Measurement) -> Verdict | None:
        """Returns the verdict of `raylm evaluate` about the new model. None if one has no results."""
        difference = self.compare(old, new)
        if difference is None:
            return None
        is_better = (difference.value > 0) == METRICS[self.metric].higher_is_better
        return decide_verdict(difference.p_value, is_better=is_better, num_rows=len(new.lines))

    def judge(self, other: Measurement) -> Verdict:
        """Returns whether training on all rows is better or worse than another model, beyond both kinds of noise."""
        difference = self.compare(other, self.models.full)
        seed_difference = self.seed_difference
        if difference is None or seed_difference is None or abs(difference.value) <= seed_difference:
            return "cannot tell"
        verdict = self.test(other, self.models.full)
        if verdict in ("better", "worse") and verdict == self.test(other, self.models.reseeded):
            return verdict
        return "cannot tell"

    def judge_doubling(self) -> Verdict:
        """Returns the effect of the last doubling of the data."""
        return "cannot tell" if self._find_obstacle() else self.judge(self.models.half)

    def build_point(self, model: Measurement) -> CurvePoint:
        """Returns the row of a model in the table."""
        point = CurvePoint(model.name, model.trial, model.rows, model.steps)
        if not model.lines:
            return point
        nll = estimate_metric(METRICS["nll"], model.lines)
        point = replace(point, nll=nll, accuracy=estimate_metric(METRICS["accuracy"], model.lines))
        base = self.models.base
        if model is base:
            return point
        return replace(point, difference=self.compare(base, model), verdict=self.test(base, model))

    def describe_doubling(self) -> str:
        """Returns the beginning of the sentence: whether more data would help."""
        if obstacle := self._find_obstacle():
            return f"The curve cannot tell whether more data would help, because {obstacle}"
        doubling = self.compare(self.models.half, self.models.full)
        assert doubling is not None
        assert self.seed_difference is not None
        effect = f"The last doubling of the data {self._describe_change(doubling.value)}"
        seeds = f"two seeds differ by {format_change(self.metric, self.seed_difference, sign='')}"
        if self.judge_doubling() != "cannot tell":
            return f"{effect}; {seeds}"
        margin = format_change(self.metric, (doubling.high - doubling.low) / 2, sign="")
        rows = f"the margin of error of {format_count(len(self.models.full.lines), 'held-out row')} is {margin}"
        return f"{effect}, but {seeds} and {rows}, so the curve cannot tell whether more data would help"

    def describe_gain(self) -> list[str]:
        """Returns the other clauses of the sentence: whether fine-tuning was better than prompting."""
        base = self.models.base
        prompted = self.models.prompted
        gain = self.compare(base, self.models.full)
        if gain is None or self.seed_difference is None:
            return []
        verdict = self.judge(base)
        clauses = []
        if verdict == "worse":
            clauses.append(f"fine-tuning is worse than the base model by {self._format_size(gain.value)}")
        elif verdict != "better":
            clauses.append("it cannot tell whether fine-tuning is better than the base model")
        lead = self.compare(prompted, self.models.full)
        if lead is None:
            return [*clauses, "prompting was not measured"]
        against_prompting = self.judge(prompted)
        if against_prompting == "worse":
            return [*clauses, f"prompting beats fine-tuning by {self._format_size(lead.value)}"]
        if verdict != "better":
            return clauses
        if against_prompting == "cannot tell":
            return ["it cannot tell whether fine-tuning is better than prompting"]
        if self.test(base, prompted) != "better":
            return ["prompting gives no clear gain"]
        return [f"prompting reaches {100 * (1 - lead.value / gain.value):.0f} % of the gain"]

    def _find_obstacle(self) -> str:
        """Returns why the last doubling cannot be judged, as a clause; empty if it can."""
        half = self.models.half
        full = self.models.full
        if missing := [str(model.trial) for model in (half, full, self.models.reseeded) if not model.lines]:
            subject = f"trials {', '.join(missing)} have" if missing[1:] else f"trial {missing[0]} has"
            return f"{subject} no result"
        if (full.rows or 0) < _MIN_GROWTH * (half.rows or 0):
            return f"the model of trial {full.trial} has seen {full.rows:,} rows, and that of a half {half.rows:,}"
        return ""

    def _describe_change(self, value: float) -> str:
        if self.metric == "accuracy":
            return f"gave {format_change(self.metric, value)} points"
        return f"{'raised' if value > 0 else 'lowered'} the loss by {self._format_size(value)}"

    def _format_size(self, value: float) -> str:
        unit = "points" if self.metric == "accuracy" else "nats per token"
        return f"{format_change(self.metric, abs(value), sign='')} {unit}"


def _list_notes(comparison: _Comparison, num_skipped: int) -> list[str]:
    """Returns sentences about missing results, and about what the conclusion does not show."""
    models = comparison.models
    notes = [f'No result for "{model.name}": {model.problem}.' for model in models.models if model.problem]
    if num_skipped:
        notes.append(f"Not compared, because not every model has a score: {format_count(num_skipped, 'row')}.")
    duplicates = models.full.near_duplicates
    if duplicates and duplicates.problem:
        notes.append(f"The rows were {duplicates.describe('a training row')}")
    elif duplicates and duplicates.ids:
        notes.append(f"{duplicates.describe('a training row')}, which flatters the trials.")
    if models.full.lines and models.full.lines == models.reseeded.lines:
        notes.append("Both seeds gave the same model, so they do not show the noise of the training.")
    has_more_steps = (models.full.steps or 0) >= _MIN_GROWTH * (models.half.steps or 0)
    if comparison.judge_doubling() == "better" and has_more_steps:
        notes.append(
            f"More rows also meant more steps. With training.max_steps={models.full.steps} training.num_epochs=null, "
            "all trials train equally long."
        )
    return notes
