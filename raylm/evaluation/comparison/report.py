"""Summarizes each task's results, and compares two models."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Literal

from raylm.errors import DataError
from raylm.evaluation.comparison.statistics import (
    METRICS,
    MIN_ROWS,
    SIGNIFICANCE,
    Difference,
    Estimate,
    compare_paired,
    compare_with_chance,
    compute_chance_accuracy,
    correct_p_values,
    count_groups,
    estimate_metric,
)
from raylm.evaluation.comparison.truncation import (
    FAILED_REWARD,
    NO_JUDGMENT,
    TRUNCATED,
    compute_max_drop,
    fill_failed_rewards,
    list_tied,
    settle_unknown,
)
from raylm.evaluation.comparison.verdicts import UnusedRows, Verdict, decide_verdict, group_unused
from raylm.evaluation.kinds.calls import Calls
from raylm.evaluation.kinds.detection import find_most_common_answer, may_be_guessing, read_kind
from raylm.evaluation.kinds.labels import Labels
from raylm.evaluation.results import (
    AFTER_RESULTS,
    ENDINGS,
    TOOL_TURNS,
    Results,
    RowResult,
    list_dataset_tasks,
    name_dataset,
)
from raylm.utils.formatting import format_count

Unused = dict[str, dict[str, list[UnusedRows]]]
"""Task -> model -> the rows for which it has no result."""

_Ending = Literal["as graded", "best", "worst", "worst with ties"]
"""How the unknown rows turn out for the new model."""

_RESUME = "(with resume=true, a server is only asked for what's missing)"
_DOUBTS = {
    TRUNCATED: f"finishing the truncated answers could change the verdict. Raise max_tokens {_RESUME}",
    NO_JUDGMENT: f"missing judgments could change the verdict. Raise judge.max_tokens, or use another judge {_RESUME}",
    FAILED_REWARD: "the failed rewards could change the verdict. Return a low score instead of raising an error",
}
_GUESSING = "the new model may be guessing: its answers fit their own references no better than shuffled ones"
_NO_GAIN = "the loss is lower, but that gets no verdict, because the answers show no gain"
_FORM_METRICS = ("finished", "parses", "invalid_calls")
"""These can't make a model better, since an empty answer finishes and has no invalid call, and `{}` parses."""
_TRADED_METRICS = ("precision", "recall", "missed_calls", "unwanted_calls", "invalid_calls")
"""One can be bought with another, so they only get a verdict if the user asks for them."""
_TOO_SMALL = f"a result on fewer than {MIN_ROWS} conversations gets no verdict"
_BY_POSITION = "the judge chose by position in most pairs. Use a stronger judge"


@dataclass(frozen=True, slots=True)
class TaskResult:
    """One metric on one task, for one or two models.

    Attributes:
        rows: Number of rows behind the scores.
        groups: Number of independent observations among them. Rows that share a prompt or a document are one.
        skipped: Number of rows that a model has not scored.
        notes: Model -> problem -> number of rows, such as those that are too long.
        scores: Model -> value, the new model last.
        chance: The accuracy of guessing, such as always giving the most common label.
        difference: New minus old; None for one model, except that a reward model is compared with chance.
        verdict: `better`, `worse`, `within noise`, `cannot tell`, or `may be guessing` in place of `better`; empty
            without a difference, for `rewards/NAME` and informative metrics, and if only the answers' form or their
            loss has improved.
        max_drop: How much worse the new model could be, at 95% confidence and however its unknown rows turn out.
            Negative if it's better throughout, and None if the interval can't be trusted.
        remarks: What else a reader should know about the task's rows.
        problem: Why the two scores can't be compared; empty if they can.
        is_not_worse: Whether `--fail-if worse` passes, although unknown rows prevent a verdict.
        tied: Number of unknown rows that it had to count as ties to pass, because both models were cut off.
        trained: Number of rows that were left out of a comparison because a model was trained on them.
        gained: Ids of the rows that only the new model answers correctly.
        lost: Ids of the rows that only the old model answers correctly.
    """

    task: str
    metric: str
    rows: int
    groups: int
    skipped: int
    notes: dict[str, dict[str, int]]
    scores: dict[str, Estimate]
    chance: float | None = None
    difference: Difference | None = None
    verdict: Verdict | Literal[""] = ""
    max_drop: float | None = None
    remarks: list[str] = field(default_factory=list)
    problem: str = ""
    is_not_worse: bool = False
    tied: int = 0
    trained: int = 0
    gained: list[int] = field(default_factory=list)
    lost: list[int] = field(default_factory=list)


def summarize_results(
    models: Mapping[str, Results],
    metrics: Sequence[str] = (),
    trained_ids: Mapping[str, Collection[int]] = MappingProxyType({}),
) -> list[TaskResult]:
    """Returns the metrics of each task, and the difference between two models.

    Args:
        models: Name -> results, the new model last.
        metrics: Names of metrics; by default those that fit the task.
        trained_ids: Task -> the rows that a model was trained on. They would favor it, so a comparison leaves them out.

    Raises:
        DataError: The results can't be summarized or compared.
    """
    results = _summarize_tasks(models, metrics, trained_ids, "as graded")
    has_unknown = any(line.get("unknown") for each in models.values() for lines in each.values() for line in lines)
    if len(models) > 1 and has_unknown:
        best = _summarize_tasks(models, metrics, trained_ids, "best")
        worst = _summarize_tasks(models, metrics, trained_ids, "worst")
        with_ties = _summarize_tasks(models, metrics, trained_ids, "worst with ties")
        results = list(map(_weigh_endings, results, best, worst, with_ties))
    *_, new = models.values()
    return _withhold_loss_gains(_flag_guessing(results, new, trained_ids), new)


def _flag_guessing(
    results: Sequence[TaskResult], new: Results, trained_ids: Mapping[str, Collection[int]]
) -> list[TaskResult]:
    """Withholds `better` from every metric of a dataset whose answers the new model only guesses.

    A base model rarely answers with a bare label or list, so any fine-tune would beat it just by learning the format.
    """
    tasks: set[str] = set()
    for task in new.keys() - _list_small_tasks(results):
        trained = trained_ids.get(task, ())
        if may_be_guessing([line for line in new[task] if line["id"] not in trained]):
            # Few turns after a result make another call, so they say little about the rest of their dataset.
            tasks |= {task} if task.endswith(AFTER_RESULTS) else list_dataset_tasks([name_dataset(task)])
    return [
        replace(result, verdict="may be guessing") if result.verdict == "better" and result.task in tasks else result
        for result in results
    ]


def _withhold_loss_gains(results: Sequence[TaskResult], new: Results) -> list[TaskResult]:
    """Withholds `better` from the loss of a dataset whose answers were scored too, and show no gain."""
    tasks = {task for task, lines in new.items() if task.endswith(ENDINGS) and not any("nats" in row for row in lines)}
    tasks -= _list_small_tasks(results)
    answered = [result for result in results if result.task in tasks]
    with_gain = {name_dataset(result.task) for result in answered if result.verdict == "better"}
    without_gain = {name_dataset(result.task) for result in answered} - with_gain
    return [
        replace(result, verdict="", remarks=[*result.remarks, _NO_GAIN])
        if result.verdict == "better" and result.task in without_gain and METRICS[result.metric].value == "nats"
        else result
        for result in results
    ]


def _weigh_endings(result: TaskResult, best: TaskResult, worst: TaskResult, with_ties: TaskResult) -> TaskResult:
    """Returns a result whose verdict holds however its unknown rows turn out."""
    result = replace(result, max_drop=worst.max_drop)
    has_no_doubt = result.verdict == worst.verdict and (result.verdict != "worse" or best.verdict == "worse")
    if has_no_doubt or result.problem or best.scores == worst.scores:
        return result
    notes = {note for counts in result.notes.values() for note in counts}
    problem = "; ".join(doubt for note, doubt in _DOUBTS.items() if note in notes)
    result = replace(result, verdict="cannot tell", problem=problem)
    if worst.verdict == "within noise":
        return replace(result, is_not_worse=True)
    if with_ties.verdict in ("within noise", "better"):
        return replace(result, is_not_worse=True, tied=with_ties.tied, max_drop=with_ties.max_drop)
    return result


def _summarize_tasks(
    models: Mapping[str, Results], metrics: Sequence[str], trained_ids: Mapping[str, Collection[int]], ending: _Ending
) -> list[TaskResult]:
    first, *others = models.values()
    tasks = [task for task in first if all(task in results for results in others)]
    if not tasks:
        raise DataError(" and ".join(models), "have no task in common.", "Evaluate both models on the same tasks.")
    results: list[TaskResult] = []
    for task in tasks:
        trained = trained_ids.get(task, ()) if others or _is_reward_model(first[task]) else ()
        results += _summarize_task(task, _select_task(models, task), metrics, trained, ending)
    return _add_verdicts(results, metrics)


def find_unused(models: Mapping[str, Results]) -> Unused:
    """Returns the rows that a model couldn't score or that only the other model has, including entire tasks."""
    unused: Unused = {}
    for task in dict.fromkeys(task for results in models.values() for task in results):
        ids = dict.fromkeys(line["id"] for results in models.values() for line in results.get(task, ()))
        for model, task_lines in _select_task(models, task).items():
            lines = {line["id"]: line for line in task_lines}
            missing: RowResult = {"error": "only the other model has a result.", "error_kind": "missing"}
            if groups := group_unused(lines.get(row, {"id": row, **missing}) for row in ids):
                unused.setdefault(task, {})[model] = groups
    return unused


def _select_task(models: Mapping[str, Results], task: str) -> Mapping[str, Sequence[RowResult]]:
    """Returns each model's results for a task. A split loses context, so it's an error unless all models share it."""
    selected = {model: [line.copy() for line in results.get(task, ())] for model, results in models.items()}
    split_lines = [line for lines in selected.values() for line in lines if "split_at_bytes" in line]
    counts = Counter((line["id"], *line["split_at_bytes"]) for line in split_lines)
    for line in split_lines:
        if counts[(line["id"], *line["split_at_bytes"])] < len(models):
            line["error_kind"] = "too_long"
            line["error"] = (
                "is too long, and the models split it differently. If they share a tokenizer, set max_seq_len to the "
                "shorter context. Otherwise, use shorter rows."
            )
    return selected


def explain_verdicts(results: Sequence[TaskResult]) -> list[str]:
    """Returns the reasons for the verdicts `cannot tell` and `may be guessing`."""
    reasons = []
    for result in results:
        if result.problem:
            reasons.append(f"{result.task}: {result.problem}")
        elif result.verdict == "cannot tell":
            reasons.append(f"{result.task}: too few independent rows for a verdict ({result.groups})")
        elif result.verdict == "may be guessing":
            reasons.append(_GUESSING)
    return list(dict.fromkeys(reasons))


def _summarize_task(
    task: str,
    models: Mapping[str, Sequence[RowResult]],
    metrics: Sequence[str],
    trained_ids: Collection[int],
    ending: _Ending,
) -> list[TaskResult]:
    scored = [{line["id"]: line for line in lines} for lines in fill_failed_rewards(list(models.values()))]
    common = [row for row in scored[0] if all(row in lines for lines in scored)]
    if not common:
        errors = (str(line["error"]) for lines in models.values() for line in lines if "error" in line)
        reason = next(errors, "the models have no rows in common.")
        raise DataError(f"task {task}", f"no row could be scored: {reason}")
    unseen = [row for row in common if row not in trained_ids]
    ids = unseen or common
    aligned = _share_byte_counts([[lines[row] for row in ids] for lines in scored])
    old = aligned[0]
    new = aligned[-1]
    if not _have_same(old, new, "question", "row_digest"):
        remedy = "Evaluate both models on the same data. Pretokenized rows also need the same tokenizer."
        if "wins" in new[0]:
            remedy = "A judge's results only hold for the two models that it compared. Evaluate with --against."
        raise DataError(f"task {task}", "has different questions in the two results.", remedy)
    names = _select_metrics(old, new, metrics)
    if not names:
        raise DataError(f"task {task}", "has no metric common to both results.", "Evaluate both models again.")
    all_ids = {line["id"] for lines in models.values() for line in lines}
    num_skipped = len(all_ids) - sum(all("error" not in lines[row] for lines in scored) for row in common)
    remarks = _list_remarks(new) if ending == "as graded" else []
    results = []
    for name in names:
        metric = METRICS[name]
        old, new = ([line for line in lines if metric.value in line] for lines in (aligned[0], aligned[-1]))
        tied = list_tied(metric, old, new) if ending == "worst with ties" else []
        if ending == "best":
            new, old = settle_unknown(metric, new, old)
        elif ending != "as graded":
            old, new = settle_unknown(metric, old, new, tied)
        compared = [old, new][-len(models) :]
        result = TaskResult(
            task=task,
            metric=name,
            rows=len(new),
            groups=count_groups(new),
            tied=len(tied),
            trained=len(common) - len(ids),
            skipped=num_skipped,
            notes={model: counts for model, lines in models.items() if (counts := _count_notes(lines))},
            scores={model: estimate_metric(metric, lines) for model, lines in zip(models, compared, strict=True)},
            chance=compute_chance_accuracy(new) if metric.value in ("correct", "exact_match") else None,
            remarks=remarks,
        )
        if len(models) > 1 or _is_reward_model(new):
            problem = _find_problem(name, old, new) if unseen else "all rows were trained on. Evaluate on other data"
            difference = compare_paired(metric, old, new) if len(models) > 1 else compare_with_chance(new)
            max_drop = None if problem or result.groups < MIN_ROWS else compute_max_drop(metric, difference, old, new)
            result = replace(result, difference=difference, problem=problem, max_drop=max_drop)
        if len(models) > 1 and metric.is_accuracy and metric.higher_is_better:
            rows = [(after["id"], before, after) for before, after in zip(old, new, strict=True)]
            gained = [row for row, before, after in rows if after[metric.value] and not before[metric.value]]
            lost = [row for row, before, after in rows if before[metric.value] and not after[metric.value]]
            result = replace(result, gained=gained, lost=lost)
        results.append(result)
    return results + _summarize_sources(results[0], aligned)


def _summarize_sources(total: TaskResult, aligned: Sequence[Sequence[RowResult]]) -> list[TaskResult]:
    """Returns each reward source's mean over the rows that it scored for all models. Only the total gets a verdict."""
    metric = METRICS["reward"]
    results = []
    for name in dict.fromkeys(name for line in aligned[-1] for name in line.get("rewards", {})):
        rows = [row for row in zip(*aligned, strict=True) if all(name in line.get("rewards", {}) for line in row)]
        if not rows:
            continue
        rewards = [[line | {"reward": line["rewards"][name]} for line in lines] for lines in zip(*rows, strict=True)]
        scores = {model: estimate_metric(metric, lines) for model, lines in zip(total.scores, rewards, strict=True)}
        difference = compare_paired(metric, *rewards) if total.difference else None
        results.append(replace(total, metric=f"rewards/{name}", rows=len(rows), scores=scores, difference=difference))
    return results


def _list_remarks(lines: Sequence[RowResult]) -> list[str]:
    remarks = []
    if most_common := find_most_common_answer(lines):
        answer, share = most_common
        remarks.append(f"always answering {answer} would be right for {share:.1%} of the rows")
    if (num_groups := count_groups(lines)) < len(lines):
        remarks.append(f"the {len(lines):,} rows count as {num_groups:,}, because some share a prompt or a document")
    if num_divided := sum("is_divided" in line for line in lines):
        rows = format_count(num_divided, "row")
        remarks.append(f"{rows} from a dominant file or prompt count separately, so results may not hold for others")
    if "chose_model" in lines[0]:
        remarks.append("these rows also chose the model, so a small gain may be luck. Confirm it on other data")
    return remarks


def _is_reward_model(lines: Sequence[RowResult]) -> bool:
    return any("margin" in line for line in lines)


def _share_byte_counts(aligned: list[list[RowResult]]) -> list[list[RowResult]]:
    """Gives each row its smallest byte count among the models. Otherwise, a chat template that adds predictable text to
    every answer would lower the loss per byte."""
    sizes = [min(line.get("bytes", 0) for line in row) for row in zip(*aligned, strict=True)]
    return [[{**line, "bytes": size} for line, size in zip(lines, sizes, strict=True)] for lines in aligned]


def _find_problem(metric: str, old: Sequence[RowResult], new: Sequence[RowResult]) -> str:
    """Returns `TaskResult.problem` for two models' results on the same rows."""
    by_position = [line["follows_order"] for line in new if "follows_order" in line]
    if sum(by_position) > max(len(by_position), MIN_ROWS) / 2:  # as ties, they'd let every model pass
        return _BY_POSITION
    if not _have_same(old, new, "drops_thinking"):
        return "only one model's chat template keeps the thinking. Remove it from the rows, or compare with rewards"
    if _have_same_tokens(old, new):
        return ""
    if not _have_same(old, new, "loss_on") or any(line.get("loss_on") == "all" for line in new):
        return "the two losses may cover different text. Evaluate both models with loss_on=assistant"
    if METRICS[metric].size == "tokens":
        return f"{metric} is not comparable across different tokens, but loss_per_byte is"
    return ""


def _count_notes(lines: Sequence[RowResult]) -> dict[str, int]:
    counts = Counter[str]()
    for line in lines:
        if "notes" in line:
            counts.update(line["notes"])
        elif "error" in line:
            counts[line["error_kind"]] += 1
    return dict(counts)


def _select_metrics(old: Sequence[RowResult], new: Sequence[RowResult], names: Sequence[str]) -> Sequence[str]:
    """Returns the metrics to report.

    Losses per token are comparable only if both models have the same tokens.

    Args:
        names: Those that the user wants; a task that has none of them gets its default.
    """
    available = [
        name
        for name, metric in METRICS.items()
        if (any if metric.is_partial else all)(metric.value in line for line in (*old, *new))
    ]
    kind, graded = read_kind(new)
    if chosen := [name for name in names if name in available]:
        main = "exact_match" if kind is Calls else "reward"
        return [main, *chosen] if main in available and main not in chosen else chosen
    defaults = kind.select_default_metrics(graded)
    if "exact_match" in available:
        return [name for name in ("reward", *defaults, "finished") if name in available]
    if "accuracy" in available and kind is not Labels:  # a benchmark's numbers repeat too, but they aren't classes
        return ["accuracy", *(name for name in defaults if name in available)]
    for name in ("accuracy", "reward", "win_rate"):
        if name in available:
            return [name]
    if not available:
        return []
    if _have_same_tokens(old, new):
        return ["loss", "perplexity"]
    return ["loss_per_byte"]


def _have_same_tokens(old: Sequence[RowResult], new: Sequence[RowResult]) -> bool:
    return _have_same(old, new, "tokens", "token_digest")


def _have_same(old: Sequence[RowResult], new: Sequence[RowResult], *keys: str) -> bool:
    return all(before.get(key) == after.get(key) for before, after in zip(old, new, strict=True) for key in keys)


def _add_verdicts(results: Sequence[TaskResult], requested: Collection[str]) -> list[TaskResult]:
    """Adds the verdicts. With many tasks and metrics, some differences would be significant by chance, so all p-values
    are corrected together."""
    metrics = METRICS.keys() - set(_TRADED_METRICS).difference(requested)
    compared = [result for result in results if result.difference and result.metric in metrics]
    too_small = _list_small_parts(compared, requested)
    tested = {(result.task, result.metric) for result in compared} - too_small
    p_values: dict[tuple[str, str], float] = {}
    for result in sorted(results, key=lambda result: result.metric != "loss"):
        if result.difference and (result.task, result.metric) in tested:
            p_values.setdefault(name_test(result), result.difference.p_value)
    corrected = dict(zip(p_values, correct_p_values(list(p_values.values())), strict=True))
    judged = []
    for result in results:
        if (result.task, result.metric) in too_small:
            result = replace(result, remarks=[*result.remarks, _TOO_SMALL])
        elif result.difference and (result.task, result.metric) in tested:
            p_value = corrected[name_test(result)]
            is_better = (result.difference.value > 0) == METRICS[result.metric].higher_is_better
            verdict = decide_verdict(p_value, is_better=is_better, num_groups=result.groups, num_tests=len(corrected))
            difference = replace(result.difference, p_value=p_value)
            if result.problem == _BY_POSITION and verdict != "within noise":
                result = replace(result, problem="")
            if result.problem:
                verdict = "cannot tell"
            is_only_form = result.metric in _FORM_METRICS and verdict == "better"
            result = replace(result, verdict="" if is_only_form else verdict, difference=difference)
        judged.append(result)
    return judged


def _list_small_parts(results: Sequence[TaskResult], requested: Collection[str]) -> set[tuple[str, str]]:
    """Returns the tasks and metrics that cover a few of a dataset's turns. They would keep it from any verdict."""
    large = {result.task for result in results if result.groups >= MIN_ROWS}
    small_tasks = _list_small_tasks(results)
    needed = set(requested) - {"exact_match"}  # which the dataset's large task has too
    return {
        (result.task, result.metric)
        for result in results
        if result.groups < MIN_ROWS
        and (result.task in large or result.task in small_tasks)
        and (result.task.endswith(AFTER_RESULTS) or result.metric not in needed)
        and not _looks_worse(result)
    }


def _looks_worse(result: TaskResult) -> bool:
    """Even a few rows can show that much, and then `--fail-if worse` mustn't pass."""
    change = result.difference
    assert change is not None
    return change.p_value < SIGNIFICANCE and (change.value > 0) != METRICS[result.metric].higher_is_better


def _list_small_tasks(results: Sequence[TaskResult]) -> set[str]:
    """Returns the tasks that only have a few rows of a larger dataset, because tools have divided its turns."""
    divided = {name_dataset(result.task) for result in results if result.task.endswith((TOOL_TURNS, AFTER_RESULTS))}
    large = {result.task for result in results if result.groups >= MIN_ROWS}
    return list_dataset_tasks(divided & set(map(name_dataset, large))) - large


def covers_task(result: TaskResult) -> bool:
    """Returns whether a result is on all of its task's compared rows."""
    return result.metric in METRICS and not METRICS[result.metric].is_partial


def name_test(result: TaskResult) -> tuple[str, str]:
    """Returns the task and metric that a result tests. Perplexity is only the loss on another scale."""
    return result.task, "loss" if result.metric == "perplexity" else result.metric
