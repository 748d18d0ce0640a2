"""The sentence of a learning curve in each case, from invented results."""

from dataclasses import replace

import pytest

from raylm.data.duplicates.search import NearDuplicates
from raylm.tuning.learning_curve.conclusion import conclude
from tests.tuning.learning_curve.support import with_accuracies, with_losses

GAIN = "The last doubling of the data gave +4.1 points; two seeds differ by 0.9"
CANNOT_TELL = "so the curve cannot tell whether more data would help"


def test_the_sentence_has_the_doubling_the_seeds_and_prompting() -> None:
    curve = conclude(with_accuracies(20, 50.5, 60, 65.9, 70, 70.9))
    assert curve.conclusion == f"{GAIN}; prompting reaches 61 % of the gain."
    assert (curve.metric, curve.more_data, curve.num_rows, curve.notes) == ("accuracy", "better", 1000, [])
    assert [point.verdict for point in curve.points] == [None, *["better"] * 5]


@pytest.mark.parametrize(
    ("base", "prompted", "ending"),
    [
        (20, 80, "prompting beats fine-tuning by 10.0 points"),
        (20, 70.3, "it cannot tell whether fine-tuning is better than prompting"),
        (20, 20.2, "prompting gives no clear gain"),
        (20, 10, "prompting gives no clear gain"),
        (20, None, "prompting was not measured"),
        (70, 60, "it cannot tell whether fine-tuning is better than the base model"),
        (80, 60, "fine-tuning is worse than the base model by 10.0 points"),
        (80, 90, "fine-tuning is worse than the base model by 10.0 points; prompting beats fine-tuning by 20.0 points"),
    ],
)
def test_a_fraction_of_the_gain_is_named_only_if_there_is_one(base: float, prompted: float | None, ending: str) -> None:
    assert conclude(with_accuracies(base, prompted, 60, 65.9, 70, 70.9)).conclusion == f"{GAIN}; {ending}."


@pytest.mark.parametrize(
    ("half", "full", "reseeded", "num_rows", "verdict"),
    [
        (66, 70, 73.9, 1000, "better"),
        (66, 70, 74.1, 1000, "cannot tell"),  # the seeds differ by more
        (66, 70, 66.3, 1000, "cannot tell"),  # with the other seed, the gain is within noise
        (64, 70, 70, 100, "better"),  # six rows that all improve have p = 0.03
        (65, 70, 70, 100, "cannot tell"),  # five have p = 0.06
        (70, 70, 70, 1000, "cannot tell"),
        (74, 70, 71, 1000, "worse"),
    ],
)
def test_an_effect_must_exceed_both_kinds_of_noise(
    half: float, full: float, reseeded: float, num_rows: int, verdict: str
) -> None:
    curve = conclude(with_accuracies(20, 50, 60, half, full, reseeded, num_rows=num_rows))
    assert curve.more_data == verdict
    assert f"gave {full - half:+.1f} points" in curve.conclusion
    assert (CANNOT_TELL in curve.conclusion) == (verdict == "cannot tell")


def test_long_answers_are_compared_by_their_loss() -> None:
    assert conclude(with_losses(3, 2.5, 1.5, 1.2, 1, 1.01)).conclusion == (
        "The last doubling of the data lowered the loss by 0.2 nats per token; two seeds differ by 0.01; prompting "
        "reaches 25 % of the gain."
    )
    assert conclude(with_losses(3, 0.5, 1, 1, 1.2, 1.21)).conclusion == (
        "The last doubling of the data raised the loss by 0.2 nats per token; two seeds differ by 0.01; prompting "
        "beats fine-tuning by 0.7 nats per token."
    )
    noisy = conclude(with_losses(3, 2.5, 1.5, 1.01, 1, 1.001))
    assert "but two seeds differ by 0.001 and the margin of error of 100 held-out rows is 0.02" in noisy.conclusion
    assert conclude(with_accuracies(20, 50, 60, 65, 70, 71, tokens=16)).metric == "accuracy"
    assert conclude(with_accuracies(20, 50, 60, 65, 70, 71, tokens=17)).metric == "nll"
    assert conclude(with_accuracies(0, 0, 0, 0, 0, 0)).metric == "nll"


def test_missing_trials_give_no_verdict() -> None:
    start = "The curve cannot tell whether more data would help, because"
    curve = conclude(with_accuracies(20, 45, 60, None, 70, 71))
    assert curve.conclusion == f"{start} trial 1 has no result; prompting reaches 50 % of the gain."
    assert curve.notes == ['No result for "a half": it has failed.']
    assert conclude(with_accuracies(20, 45, 60, 65, 70, None)).conclusion == f"{start} trial 3 has no result."
    assert conclude(with_accuracies(*[None] * 6)).conclusion == f"{start} trials 1, 2, 3 have no result."
    assert conclude(with_accuracies(20, 45, None, 65, 70, 71)).more_data == "better"


def test_a_trial_that_stopped_before_it_saw_more_rows_is_no_doubling() -> None:
    models = with_accuracies(20, 45, 60, 65, 70, 71)
    curve = conclude(replace(models, full=replace(models.full, rows=250)))
    assert curve.more_data == "cannot tell"
    assert "the model of trial 2 has seen 250 rows, and that of a half 200" in curve.conclusion


def test_notes_name_what_the_sentence_does_not_show() -> None:
    models = with_accuracies(20, 45, 60, 65, 70, 70)
    same_seeds, more_steps = conclude(replace(models, half=replace(models.half, steps=20))).notes
    assert same_seeds.startswith("Both seeds gave the same model")
    assert "training.max_steps=40" in more_steps
    leaky = replace(models.full, near_duplicates=NearDuplicates(1000, [3, 4]))
    assert conclude(replace(models, full=leaky)).notes[0].startswith("2 of 1,000 rows nearly repeat a training row")
    unchecked = replace(models.full, near_duplicates=NearDuplicates(problem="a.csv: has changed since the run."))
    assert conclude(replace(models, full=unchecked)).notes[0].startswith("The rows were not checked for near")


def test_all_models_are_compared_on_the_same_rows() -> None:
    models = with_accuracies(20, 45, 60, 65, 70, 71, num_rows=100)
    errors = [{"id": row, "error": "is too long."} for row in range(100)]
    base = replace(models.base, lines=[*models.base.lines[:80], *errors[80:]])
    curve = conclude(replace(models, base=base, quarter=replace(models.quarter, lines=errors)))
    assert curve.num_rows == 80
    accuracies = [point.accuracy and point.accuracy.value for point in curve.points]
    assert accuracies == [20 / 80, 45 / 80, None, 65 / 80, 70 / 80, 71 / 80]
    assert curve.notes[0].startswith('No result for "a quarter": its loss is not finite')
    assert curve.notes[1] == "Not compared, because not every model has a score: 20 rows."
