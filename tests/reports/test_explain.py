"""`raylm explain`: the record of a run says what it has trained on."""

import html
import json
import math
import re
import shutil
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from starlette.testclient import TestClient
from transformers import AutoModelForCausalLM

import raylm
from raylm.cli.entry import main
from raylm.config.ui import UiConfig
from raylm.data.inspection.preview import preview_rows
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import DataError, RunDirError, TrainingError
from raylm.runs.row_log import read_trained_rows
from raylm.runs.run_dir import RunDir
from raylm.training.callbacks import Callback
from raylm.ui.app import create_app
from tests.data.support import open_train
from tests.support.in_process import train
from tests.trainer.support import make_config
from tests.ui.browser import open_page
from tests.ui.chat.support import run_in_thread

pytestmark = pytest.mark.usefixtures("ray_cluster")

NUM_ROWS = 24
EPOCHS = 2
WRONG = range(8, 13)


class Crash(Callback):
    """Ends a run after the fifth step, as a lost process would."""

    def after_step(self, run: Any, result: Any) -> None:
        if run.step == 5:
            raise ZeroDivisionError


@pytest.fixture(scope="module")
def run(tiny_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Two epochs of 6 steps. Trains steps 4 and 5 twice, because the last checkpoint before the crash is of step 3."""
    folder = tmp_path_factory.mktemp("explained")
    texts = [f"this is row number {number}, which is like all others" for number in range(NUM_ROWS)]
    for number in WRONG:
        texts[number] = "zzqx kkwv jjyx qqzp vvkk xxzz wqkj"
    (folder / "rows.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in texts))
    overrides = ["training.global_batch_size=4", f"training.num_epochs={EPOCHS}"]
    overrides += [f"data.train={folder}/rows.jsonl", "checkpoint.interval_steps=3", "optimizer.learning_rate=0.01"]
    config = make_config(tiny_model_dir, folder / "run", *overrides)
    with pytest.raises(ZeroDivisionError):
        train(config, callbacks=[Crash()])
    train(config, {"training.resume": "auto"})
    return folder / "run"


def test_each_row_is_trained_once_per_epoch_after_a_crash(run: Path) -> None:
    records = read_trained_rows(RunDir(run))
    assert Counter(records["step"].tolist()) == dict.fromkeys(range(1, 13), 4)
    for epoch in (records[:NUM_ROWS], records[NUM_ROWS:]):
        assert sorted(epoch["row"]["line"].tolist()) == list(range(1, NUM_ROWS + 1))


def test_losses_are_those_of_the_model_in_transformers(run: Path, tiny_model_dir: Path) -> None:
    """Of the first step, which has the initial weights."""
    config = make_config(tiny_model_dir, run, f"data.train={run.parent}/rows.jsonl")
    model = str(tiny_model_dir)
    rows = list(preview_rows(open_train(config.data, TokenizerSource(model, model)), count=NUM_ROWS))
    causal = AutoModelForCausalLM.from_pretrained(tiny_model_dir, dtype=torch.float32)
    for one in raylm.explain(run, step=1):
        tokens = rows[int(one.row.removeprefix("rows.jsonl:")) - 1].tokens
        ids = torch.tensor([[token for token, _, _ in tokens]])
        losses = torch.nn.functional.cross_entropy(causal(ids).logits[0, :-1], ids[0, 1:], reduction="none")
        assert one.loss == pytest.approx(losses.mean().item(), abs=1e-4)
        assert "⟦" in one.text


def test_copies_of_a_wrong_row_are_found(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (first, *_) = raylm.explain(run)
    assert first.copies == len(WRONG)
    assert int(first.row.partition(":")[2]) - 1 in WRONG
    assert "kkwv" in first.text
    steps = raylm.explain(run, row=first.row)
    assert [one.step > 6 for one in steps] == [False, True]
    assert main(["explain", str(run), "--step", str(steps[0].step)]) == 0
    assert f"{first.row}  step {steps[0].step}  loss {steps[0].loss:.4g}\n" in capsys.readouterr().out
    assert "5" in (run / "report.html").read_text().partition("Rows to look at")[2].partition("rows.jsonl")[2][:80]


def test_a_bad_row_is_found_with_one_row_per_step(tiny_model_dir: Path, tmp_path: Path) -> None:
    texts = [f"this is row number {number}, which is like all others" for number in range(NUM_ROWS)]
    texts[20] = "zzqx kkwv jjyx qqzp vvkk xxzz wqkj"
    (tmp_path / "rows.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in texts))
    settings = ["training.global_batch_size=1", "training.num_epochs=1", "optimizer.learning_rate=0.01"]
    settings += [f"data.train={tmp_path}/rows.jsonl", "data.shuffle=false"]
    train(make_config(tiny_model_dir, tmp_path / "run", *settings))
    assert raylm.explain(tmp_path / "run")[0].row == "rows.jsonl:21"
    client = TestClient(create_app(UiConfig(folder=str(tmp_path))))
    report = (tmp_path / "run/report.html").read_text().partition("Rows to look at")[2]
    for page in (report, client.get("/views/outliers?name=run").text):
        assert re.findall(r"rows\.jsonl:\d+", page)[0] == "rows.jsonl:21"


def test_the_page_shows_the_rows_of_a_step_with_their_trained_tokens(run: Path) -> None:
    client = TestClient(create_app(UiConfig(folder=str(run.parent))))
    (worst, *_) = raylm.explain(run)
    assert f'data-run="run" data-step="{worst.step}"' in client.get("/views/details?name=run").text
    text = client.get(f"/views/step?name=run&step={worst.step}").text
    rows = raylm.explain(run, step=worst.step)
    assert re.findall(r"rows\.jsonl:\d+", text) == [row.row for row in rows]
    assert list(map(html.unescape, re.findall("<mark>(.*?)</mark>", text))) == re.findall(
        "⟦(.*?)⟧", "".join(row.text for row in rows)
    )
    assert "has no step 13" in client.get("/views/step?name=run&step=13").json()["error"]["message"]


def test_the_page_shows_the_text_of_outliers_unless_it_has_changed(run: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(run, tmp_path / "mine")
    file = Path(shutil.copy(run.parent / "rows.jsonl", tmp_path))
    attempts = copy / "attempts.jsonl"
    attempts.write_text(attempts.read_text().replace(str(run.parent / file.name), str(file)))
    client = TestClient(create_app(UiConfig(folder=str(tmp_path))))
    before_click = client.get("/views/details?name=mine").text
    assert '<button name="load"' in before_click
    assert "kkwv" not in before_click
    assert "kkwv" in client.get("/views/outliers?name=mine").text
    file.write_text(file.read_text().replace("kkwv", "s3cret"))
    assert "kkwv" in client.get("/views/outliers?name=mine").text, "the run has kept its rows"
    RunDir(copy).snapshots.delete_kept_rows()
    text = client.get("/views/outliers?name=mine").text
    assert "the file has changed" in text
    assert "s3cret" not in text


@pytest.mark.slow
def test_a_click_shows_the_text_of_outliers_in_a_browser(run: Path) -> None:
    with run_in_thread(create_app(UiConfig(folder=str(run.parent)))) as url, open_page() as page:
        requests: list[str] = []
        page.on("request", lambda request: requests.append(request.url))
        page.goto(f"{url}/#/run?name=run")
        button = page.get_by_role("button", name="Show their text")
        button.hover()
        assert not any("outliers" in request for request in requests)
        button.click()
        assert "kkwv" in page.locator(".outliers mark").first.inner_text()


def test_unknown_steps_and_rows_are_errors(run: Path) -> None:
    with pytest.raises(RunDirError, match=r"has no step 13\. It has steps 1 to 12"):
        raylm.explain(run, step=13)
    with pytest.raises(DataError, match=r"other.jsonl:1: is not a row of this run. Use FILE:LINE, such as rows"):
        raylm.explain(run, row="other.jsonl:1")
    with pytest.raises(DataError, match=r"rows\.jsonl:99: was not used in training"):
        raylm.explain(run, row="rows.jsonl:99")


def test_a_row_that_has_changed_is_named_unless_it_was_kept(run: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(run, tmp_path / "run", ignore=shutil.ignore_patterns("kept-*"))
    file = run.parent / "rows.jsonl"
    before = file.read_text()
    file.write_text(before.replace("row number 3,", "row number three,"))
    (one, _), (other, _) = (raylm.explain(copy, row=f"rows.jsonl:{line}") for line in (4, 5))
    kept, _ = raylm.explain(run, row="rows.jsonl:4")
    file.write_text(before)
    assert "row number 3," in kept.text
    assert one.text == "(the file has changed since this row was trained on)"
    assert "row number 4" in other.text


def test_a_row_is_found_after_its_file_has_moved(run: Path, tmp_path: Path) -> None:
    copy = Path(shutil.copytree(run, tmp_path / "run"))
    resume = {"run.output": str(copy), "training.resume": "auto", "checkpoint.keep_last": 1, "training.num_epochs": 3}
    moved = shutil.copy(run.parent / "rows.jsonl", tmp_path)
    train(copy / "config.yaml", resume | {"training.max_steps": 13, "data.train": moved})
    assert [row.step > 6 for row in raylm.explain(copy, row=f"{moved}:1")][:2] == [False, True]


def test_a_row_is_named_by_its_file_and_not_by_the_end_of_a_name(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(run.parent)
    expected = raylm.explain(run, row="rows.jsonl:3")
    for name in ("./rows.jsonl", f"{run.parent}/rows.jsonl", f"{run.parent.name}/rows.jsonl", "run/../rows.jsonl"):
        assert raylm.explain(run, row=f"{name}:3") == expected
    with pytest.raises(DataError, match="is not a row of this run"):
        raylm.explain(run, row="ows.jsonl:3")


def test_a_row_whose_loss_is_not_finite_comes_first(tiny_model_dir: Path, tmp_path: Path) -> None:
    """The embedding of one token is damaged, and only one row has it."""
    model = AutoModelForCausalLM.from_pretrained(tiny_model_dir, tie_word_embeddings=False)
    model.lm_head.weight = torch.nn.Parameter(torch.randn_like(model.model.embed_tokens.weight))
    model.model.embed_tokens.weight.data[250] = math.nan
    model.save_pretrained(shutil.copytree(tiny_model_dir, tmp_path / "model"))
    rows = [{"input_ids": [5, 250 if number == 6 else 7 + number, 9, 10]} for number in range(8)]
    (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    settings = (f"data.train={tmp_path}/rows.jsonl", "training.global_batch_size=4", "data.shuffle=false")
    with pytest.raises(TrainingError, match=r"step 2: the loss is nan.*`raylm explain RUN` shows bad rows"):
        train(make_config(tmp_path / "model", tmp_path / "run", *settings))
    for explained in (raylm.explain(tmp_path / "run", count=1), raylm.explain(tmp_path / "run", step=2, count=1)):
        assert [row.row for row in explained] == ["rows.jsonl:7"]


def test_a_changed_row_with_a_label_is_not_shown_as_trained(tiny_model_dir: Path, tmp_path: Path) -> None:
    rows = [{"prompt": f"q {number}", "completion": f"yes {number}", "label": number % 2 == 0} for number in range(4)]
    file = tmp_path / "rows.jsonl"
    file.write_text("\n".join(map(json.dumps, rows)))
    settings = (f"data.train={file}", "objective.name=kto", "training.max_steps=1", "data.max_seq_len=128")
    train(make_config(tiny_model_dir, tmp_path / "run", *settings))
    file.write_text(file.read_text().replace("yes 1", "never"))
    RunDir(tmp_path / "run").snapshots.delete_kept_rows()
    texts = {row.row: row.text for row in raylm.explain(tmp_path / "run", step=1)}
    assert texts.pop("rows.jsonl:2") == "(the file has changed since this row was trained on)"
    assert all("⟦yes" in text for text in texts.values())
