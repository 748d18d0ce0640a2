"""`raylm.Session`: your own loop gives the numbers of a run with every strategy, and survives errors."""

import importlib
import json
import os
import signal
import sys
from collections.abc import Iterator, Mapping
from datetime import date, timedelta
from pathlib import Path
from subprocess import PIPE
from typing import Any

import psutil
import pytest
import torch
from torch import Tensor

import raylm
from raylm.errors import ConfigError, DataError, RunDirError, TrainingError
from raylm.runs.checkpoints.layout import list_checkpoints
from raylm.runs.metrics import read_metrics
from raylm.training.session import Session
from tests.conftest import is_running
from tests.tiny import build_tiny_model
from tests.waiting import wait_until

ROWS = [
    {"messages": [{"role": "user", "content": text}, {"role": "assistant", "content": f"the answer is {text}"}]}
    for text in ("hello world", "who are you?", "yes", "no no no")
]
PAIRS = [{"prompt": "hello", "chosen": "the answer is yes", "rejected": answer} for answer in ("who are you?", "no")]
YESTERDAY = date.today() - timedelta(days=1)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model that vLLM supports on CPUs."""
    return build_tiny_model(tmp_path_factory.mktemp("session") / "tiny", hidden_size=128)


def open_session(model: Path, folder: Path, **settings: Any) -> Session:
    """Starts a session with full fine-tuning in fp32. settings: with `__` for dots."""
    given = {"run.dir": str(folder), "training.precision": "fp32", "data.max_seq_len": 128}
    given["metrics.log_interval_steps"] = 1
    return raylm.Session(model, given | {key.replace("__", "."): value for key, value in settings.items()})


@pytest.fixture(scope="module")
def session(model: Path, tmp_path_factory: pytest.TempPathFactory, ray_cluster: Any) -> Iterator[Session]:
    """With a template that removes the thinking of earlier turns, so that a row can have several sequences."""
    folder = tmp_path_factory.mktemp("runs")
    with open_session(model, folder / "shared", data__template="qwen3") as found:
        yield found


def next_token(log_probs: list[Tensor], row: Mapping[str, Any]) -> Tensor:
    """The next-token loss as a function of a user."""
    return -log_probs[0].mean()


def test_gradients_of_two_calls_are_those_of_one(session: Session) -> None:
    session.forward_backward(ROWS[:2])
    together = session.optimizer_step(learning_rate=0.0)
    for row in ROWS[:2]:
        session.forward_backward([row])
    assert session.optimizer_step(learning_rate=0.0) == pytest.approx(together, rel=1e-4)


def test_an_own_function_gives_the_loss_of_the_objective(session: Session) -> None:
    expected = session.forward_backward(ROWS[:1])
    found = session.forward_backward(ROWS[:1], next_token)
    assert found.loss == pytest.approx(expected.loss, rel=1e-5)
    assert expected.log_probs[0].mean() == pytest.approx(-expected.loss, rel=1e-5)
    torch.testing.assert_close(found.log_probs, expected.log_probs)
    assert found.log_probs[0].flags.writeable
    order = session.forward([*reversed(ROWS)]).log_probs  # packing changes the order of the rows
    torch.testing.assert_close(order[::-1], session.forward(ROWS).log_probs)


def test_a_pair_has_two_completions(session: Session) -> None:
    def margin(log_probs: list[Tensor], row: Mapping[str, Any]) -> Tensor:
        chosen, rejected = (one.sum() for one in log_probs)
        return (rejected - chosen) * (row["rejected"] == "no")

    result = session.forward_backward(PAIRS, margin)
    sums = [float(one.sum()) for one in result.log_probs]
    assert len(sums) == 4
    assert result.loss == pytest.approx((sums[3] - sums[2]) / 2, rel=1e-4)


def test_a_row_with_several_sequences_is_one_row(session: Session) -> None:
    turns = [{"role": "user", "content": "hi"}, {"role": "assistant", "content": "<think>\nwhy\n</think>\n\nyes"}]
    rows = [{"messages": turns * 2, "value": 1.0}, {"messages": turns, "value": 0.0}]
    assert len(session._tokenize(rows, trains=False, has_custom_loss=True).lengths) == 3

    def counted(log_probs: list[Tensor], row: Mapping[str, Any]) -> Tensor:
        (answer,) = log_probs
        return answer.sum() * 0 + row["value"] * len(answer)

    result = session.forward_backward(rows, counted)
    twice, once = session.forward(rows).log_probs
    assert len(twice) == 2 * len(once)
    assert result.loss == pytest.approx(len(twice) / 2)
    torch.testing.assert_close(result.log_probs, [twice, once])
    with pytest.raises(DataError, match="Pass each kind in a call of its own"):
        session.forward([*ROWS, *PAIRS])


def test_a_session_does_not_touch_the_random_numbers_of_the_user(session: Session) -> None:
    draws = []
    for seed in (1, 2):
        torch.manual_seed(seed)
        session.forward_backward(ROWS)
        draws.append(torch.randperm(8))
        assert torch.equal(draws[-1], torch.randperm(8, generator=torch.Generator().manual_seed(seed)))


def test_a_loss_can_come_from_any_module_of_the_user(
    session: Session, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has the values of its variables that the driver has set, and may use variables that cannot be pickled."""
    (tmp_path / "my_means.py").write_text("def mean(values): return values.mean()")
    code = "import threading\nfrom my_means import mean\nFACTOR = 1\nLOCK = threading.Lock()\n"
    code += "def scaled(log_probs, row): return -FACTOR * mean(log_probs[0])\n"
    code += "def locked(log_probs, row):\n    with LOCK: return -mean(log_probs[0])\n"
    (tmp_path / "my_losses.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    losses: Any = importlib.import_module("my_losses")
    losses.FACTOR = 3
    expected = session.forward(ROWS[:1]).loss
    assert session.forward_backward(ROWS[:1], losses.scaled).loss == pytest.approx(3 * expected, rel=1e-5)
    assert session.forward_backward(ROWS[:1], losses.locked).loss == pytest.approx(expected, rel=1e-5)


def test_errors_leave_a_session_without_gradients(session: Session, monkeypatch: pytest.MonkeyPatch) -> None:
    session.forward_backward(ROWS)
    with pytest.raises(ConfigError, match=r"the loss function: returned torch.Size"):
        session.forward_backward(ROWS, lambda log_probs, row: log_probs[0])
    with pytest.raises(TrainingError, match="there are no gradients"):
        session.optimizer_step()
    with pytest.raises(DataError, match="rows: row 1: has no token that carries loss"):
        session.forward_backward([ROWS[0], {"input_ids": [5, 6], "labels": [-100, -100]}])
    with_context = {"question": "who?", "answer": "me", "context": "hello world"}
    for call in (session.forward, session.forward_backward, session.sample):
        with pytest.raises(DataError, match="does not use the column context"):
            call([with_context])
    with pytest.raises(DataError, match="preference pairs"):
        session.forward_backward(PAIRS)
    session.forward_backward(ROWS)

    def interrupt(*_: Any, **__: Any) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("ray.wait", interrupt)
    with pytest.raises(KeyboardInterrupt):
        session.forward_backward(ROWS)
    monkeypatch.undo()
    with pytest.raises(TrainingError, match="there are no gradients"):
        session.optimizer_step()
    assert session.forward(ROWS).loss > 0


def test_a_failed_step_changes_neither_weights_nor_learning_rate(session: Session) -> None:
    before = session.forward(ROWS).loss
    session.forward_backward(ROWS, lambda log_probs, row: log_probs[0].sum() * float("inf"))
    with pytest.raises(TrainingError, match="the gradient is not finite"):
        session.optimizer_step(learning_rate=1e-2)
    assert session.forward(ROWS).loss == pytest.approx(before)
    session.forward_backward(ROWS)
    session.optimizer_step(learning_rate=1e-2)
    session.forward(ROWS)  # the metrics of a step are on disk when the next call is answered
    assert read_metrics(session._run.path)[-1]["train/learning_rate"] == pytest.approx(1e-2)


@pytest.mark.slow
def test_the_sampler_has_the_weights_of_the_trainer(session: Session) -> None:
    """Also after a step. The first call starts the engine."""
    for _ in range(2):
        session.forward_backward(ROWS)
        session.optimizer_step(learning_rate=1e-2)
        answers = session.sample(["hello", [5, 6, 7], ROWS[0]], max_tokens=6, n=2)
        assert [len(some) for some in answers] == [2, 2, 2]
        flat = [answer for some in answers for answer in some]
        found = session.forward([answer.row for answer in flat]).log_probs
        for answer, log_probs in zip(flat, found, strict=True):
            assert len(log_probs) <= 6
            torch.testing.assert_close(torch.tensor(log_probs), torch.tensor(answer.log_probs), atol=1e-3, rtol=0)


@pytest.mark.slow  # tests/integration/test_entry_points.py continues a session in each commit
def test_a_saved_state_continues_with_the_same_losses(model: Path, tmp_path: Path, ray_cluster: Any) -> None:
    """With LoRA, on the next day. The state is a checkpoint as of any run, which can be exported."""

    def steps(session: Session) -> list[float]:
        losses = []
        for _ in range(3):
            losses.append(session.forward_backward(ROWS).loss)
            session.optimizer_step(learning_rate=1e-2)
        return losses

    settings = {"training__method": "lora", "objective__name": "sft"}
    with open_session(model, tmp_path / "run", data__date=YESTERDAY, **settings) as session:
        steps(session)
        assert session.save("step-3").resolve() == session.save()
        saved = session.save("step-3")
        expected = steps(session)
    with open_session(model, tmp_path / "other", training__resume=str(saved), **settings) as session:
        assert steps(session) == expected
        assert session._config.data.date == YESTERDAY
    assert list((tmp_path / "other/tensorboard").iterdir())
    assert [path.name for path in list_checkpoints(tmp_path / "run/checkpoints")] == ["step-00000003"]
    assert raylm.export(tmp_path / "run").step == 3
    with pytest.raises(RunDirError, match="the rows of a session come from your program"):
        raylm.explain(tmp_path / "run")
    assert (tmp_path / "run/adapter/adapter_model.safetensors").is_file()


def two_steps(session: Session) -> list[float]:
    found = []
    for _ in range(2):
        found += [session.forward_backward(ROWS[:3]).loss, session.forward_backward(ROWS[3:]).loss]
        found.append(session.optimizer_step(learning_rate=1e-2))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["ddp", "fsdp"])
def test_two_ranks_give_the_numbers_of_one(model: Path, tmp_path: Path, strategy: str, ray_cluster: Any) -> None:
    """A lost worker then ends the session with an error that names the last saved state."""
    with open_session(model, tmp_path / "one") as session:
        expected = two_steps(session)
    settings = {"training__strategy": strategy, "cluster__num_workers": 2}
    with open_session(model, tmp_path / "two", **settings) as session:
        assert two_steps(session) == pytest.approx(expected, rel=1e-3)
        saved = session.save()
        os.kill(json.loads((tmp_path / "two/ranks/00001.json").read_text())["pid"], signal.SIGKILL)
        with pytest.raises(TrainingError, match=rf"the workers have ended: .* training.resume={saved}"):
            two_steps(session)
    if strategy == "fsdp":  # follows the advice
        with open_session(model, tmp_path / "two", training__resume=str(saved)) as session:
            two_steps(session)
            assert session.save().name == "step-00000004"


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["ddp", "fsdp"])
def test_dpo_begins_with_the_loss_of_equal_models(model: Path, tmp_path: Path, strategy: str, ray_cluster: Any) -> None:
    """The reference is the model at the start of the session. Both pairs fit into one micro-batch, so one of the two
    ranks has no rows."""
    settings = {"objective__name": "dpo", "training__strategy": strategy, "cluster__num_workers": 2}
    with open_session(model, tmp_path / "run", **settings) as session:
        assert session.forward_backward(PAIRS).loss == pytest.approx(0.6931, abs=1e-3)
        session.optimizer_step(learning_rate=1e-2)
        assert session.forward(PAIRS).loss < 0.69


@pytest.mark.slow
def test_a_script_that_fails_with_an_open_session_ends(model: Path, tmp_path: Path, ray_dir: Path) -> None:
    script = f"import raylm; session = raylm.Session({str(model)!r}, {{'data.max_seq_len': 64}})"
    script += "; print('open', flush=True); input(); 1 / 0"
    process = psutil.Popen([sys.executable, "-c", script], cwd=tmp_path, stdin=PIPE, stdout=PIPE, text=True)
    with process:
        assert process.stdout.readline() == "open\n"
        children = process.children(recursive=True)
        process.communicate("\n")
    assert process.returncode == 1
    wait_until(lambda: not any(map(is_running, children)), "the processes of the session have ended")


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"objective.name": "kto"}, "objective.name=kto: cannot be used in a session"),
        ({"training.strategy": "deepspeed"}, "strategy=deepspeed: cannot be used"),
        ({"loss.router_aux_loss_coef": 0.01}, "loss.router_aux_loss_coef: cannot be used"),
        ({"cluster.num_workers": [1, 2]}, r"num_workers=\[min, max\]: cannot be used"),
        ({"data.eval": "rows.jsonl"}, "data.eval: cannot be used in a session: it does not evaluate"),
        ({"training": {"max_steps": 3}}, "training.max_steps: cannot be used in a session: your loop"),
        ({"evaluation": {"tasks": ["gsm8k"]}}, "evaluation.tasks: cannot be used in a session"),
        ({"schedule.name": "cosine"}, "schedule.name=cosine: cannot be used in a session"),
        ({"schedule.warmup_ratio": 0.1}, "its number of steps is unknown"),
        ({"rollout": {"rewards": "a.py:f"}}, "rollout.rewards: cannot be used in a session"),
        ({"training.methd": "lora"}, "Did you mean training.method"),
    ],
)
def test_settings_that_a_session_does_not_support(model: Path, settings: dict[str, Any], problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        raylm.Session(model, settings)
