"""A sweep's ranking and its notes, from made-up trials."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from raylm.config.search_space import DimensionConfig
from raylm.tuning.ranking import Ranking, build_ranking
from raylm.tuning.space import Settings
from raylm.tuning.trials import Trial, TrialState
from tests.tuning.support import RATE, SIGNS, make_reports

NAME = "optimizer.name"
SEED = "run.seed"
GRID = DimensionConfig(suggested=True, points=3)
SAMPLED = DimensionConfig(suggested=True)


def make_trials(results: Sequence[tuple[Settings, float | None]], mode: str = "min") -> list[Trial]:
    """A loss of None means that the trial failed after a good report."""
    return [
        Trial(
            number,
            settings,
            "failed" if loss is None else "finished",
            "",
            make_reports([loss or 0], mode),
            has_diverged=loss is None,
        )
        for number, (settings, loss) in enumerate(results)
    ]


def rank(trials: Sequence[Trial], mode: str = "min", rates: Sequence[DimensionConfig] = (GRID,)) -> Ranking:
    return build_ranking(trials, "eval/loss", mode, {RATE: rates})


def list_edges(ranking: Ranking) -> list[str]:
    return [note.removeprefix("The best learning rate is at the ") for note in ranking.notes if "rate" in note]


def test_each_optimizer_gets_a_row_even_if_all_its_trials_failed() -> None:
    results = [("adamw", 1, 2.5), ("adamw", 2, 2.25), ("sgd", 1, None), ("lion", 1, 2.0), ("lion", 2, 2.125)]
    trials = make_trials([({NAME: name, RATE: rate}, loss) for name, rate, loss in results])
    trials[1].reports = [replace(trials[1].last, step_s=1.5, optimizer_bytes=2**31)]
    trials[3].reports = [replace(trials[3].last, step_s=0.25, optimizer_bytes=0)]
    table = rank(trials).tabulate()
    assert list(table[0]) == [
        "optimizer",
        "learning_rate",
        "eval/loss",
        "gap",
        "step time",
        "optimizer memory",
        "trial",
    ]
    assert [list(row.values()) for row in table] == [
        ["lion", "1", "2.0000", "", "0.25 s", "0 MiB", "3"],
        ["adamw", "2", "2.2500", "+0.2500", "1.5 s", "2.00 GiB", "1"],
        ["sgd", "1", "", "", "", "", "2 (failed)"],
    ]
    assert "sgd" in rank(trials).notes[-1]


def test_with_one_optimizer_the_top_ten_are_shown(mode: str) -> None:
    ranking = rank(make_trials([({"lora.rank": size}, 20 - size) for size in range(12)], mode), mode)
    assert [row.trials for row in ranking.rows] == [[number] for number in range(11, 1, -1)]
    assert len(ranking.groups) == 12
    assert "seed=[" in ranking.notes[0]


@pytest.mark.parametrize("state", ["unfinished", "stopped"])
def test_seeds_are_averaged_and_a_lucky_one_is_pointed_out(mode: str, state: TrialState) -> None:
    results = [(4, 0, 1.0), (4, 1, 5.0), (8, 0, 2.5), (8, 1, 2.0), (8, 2, None), (8, 3, 9.0), (8, 0, 2.5)]
    trials = make_trials([({"lora.rank": size, SEED: seed}, loss) for size, seed, loss in results], mode)
    trials[5].state = state
    ranking = rank(trials, mode)
    assert [(row.settings, row.value, row.spread) for row in ranking.rows] == [
        ({"lora.rank": 8}, SIGNS[mode] * 2.25, 0.5),
        ({"lora.rank": 4}, SIGNS[mode] * 3.0, 4.0),
    ]
    assert ranking.rows[0].states == f"3 finished, 1 {state}, 1 failed"
    noise, export = ranking.notes
    assert "0.5000" in noise
    assert export.startswith("Trial 0 ")
    assert len(rank(trials[1:], mode).notes) == 1


@pytest.mark.parametrize(
    ("losses", "dimension", "edge"),
    [
        ({1: 3, 10: 2, 100: 1}, GRID, "high"),
        ({1: 1, 10: 2, 100: 3}, GRID, "low"),
        ({1: 2, 10: 1, 100: 3}, GRID, None),
        ({1: 2, 10: 1, 100: None}, GRID, None),
        ({1: 3, 90: 1, 100: 2}, DimensionConfig(choice=(1, 90, 100)), None),
        ({1: 3, 90: 1, 100: 2}, SAMPLED, "high"),
        ({1: 3, 50: 1, 100: 2}, SAMPLED, None),
        ({1: 1, "auto": 2}, GRID, None),
        ({1: None, 10: None}, GRID, None),
    ],
)
def test_a_best_rate_at_the_edge_is_noted(
    losses: dict[object, float | None], dimension: DimensionConfig, edge: str | None
) -> None:
    ranking = rank(make_trials([({RATE: rate}, loss) for rate, loss in losses.items()]), rates=[dimension])
    assert [note.split()[0] for note in list_edges(ranking)] == ([edge] if edge else [])


@pytest.mark.parametrize("unfinished", [0, 1])
def test_an_unfinished_trial_leads_to_no_advice(unfinished: int) -> None:
    trials = make_trials([({RATE: 1}, 2), ({RATE: 10}, 1)])
    trials[unfinished].state = "unfinished"
    assert rank(trials).notes == []


def test_edges_are_found_within_each_optimizers_and_each_conditions_range() -> None:
    results = [("adamw", 1, 3), ("adamw", 2, 2), ("sgd", 10, 4), ("sgd", 20, 5), ("lion", 1, 7), ("lion", 3, 6)]
    sections = make_trials(
        [({"optimizer": {"name": name, "learning_rate": rate}}, loss) for name, rate, loss in results]
    )
    assert list_edges(rank(sections)) == [
        "high end of those tried for adamw, lion. Try higher rates.",
        "low end of those tried for sgd. Try lower rates.",
    ]
    rates = [DimensionConfig(choice=(1, 2), when={"lora.rank": 4}), DimensionConfig(choice=(10, 20))]
    results = [(4, 1, 3), (4, 2, 2), (8, 10, 4), (8, 20, 5)]
    trials = make_trials([({"lora.rank": size, RATE: rate}, loss) for size, rate, loss in results])
    assert list_edges(rank(trials, rates=rates)) == ["high end of those tried. Try higher rates."]


def test_the_users_optimizers_have_short_but_distinct_names() -> None:
    names = {
        "/missing/my.py:SignSGD": "my.py:SignSGD",
        "torch.optim:ASGD": "torch.optim:ASGD",
        "python:__main__.SignSGD@5d41402abc4b": "SignSGD",
        "/old/same.py:Opt": "/old/same.py:Opt",
        "/new/same.py:Opt": "/new/same.py:Opt",
    }
    table = rank(make_trials([({NAME: name}, 1.0) for name in names])).tabulate()
    assert [row["optimizer"] for row in table] == list(names.values())
