"""A run records every value that it used, and keeps it when the defaults or the tokens change."""

from functools import partial
from itertools import islice

import pytest

import raylm
from raylm.cli.entry import main
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.errors import CheckpointError
from raylm.runs.attempts import Attempt, list_given, read_attempts
from raylm.runs.recording import dump_used_settings
from raylm.sdk.training import read_if_stored
from raylm.tuning.earlier_trials import EarlierTrials
from raylm.tuning.sweep_dir import MARKER, SweepDir
from raylm.tuning.sweep_file import write_sweep_file
from raylm.version import __version__
from tests.data.support import write_rows
from tests.stored.support import ARCHIVES, unpack
from tests.support import in_process

CHOSEN = ["learning_rate=0.01", "global_batch_size=4", "max_seq_len=99", "schedule=linear", "warmup_ratio=0.2"]
SYSTEM = {"role": "system", "content": "New."}
OLD_DEFAULTS = ["lora.alpha=8", "objective.beta=0.5", "optimizer.options.eps=0.1", "weight_decay=0.3"]


def load(*settings):
    return load_config(TrainConfig, "m", ["data=d", "objective=dpo", *settings])


def record(used, given=()):
    """Returns an attempt of a release whose defaults and choices are in `used`."""
    config = load(*used, *given)
    return Attempt(0, 0, 1, dump_used_settings(config), {}, given=list_given(load(*given), None))


def test_an_attempt_records_the_defaults_that_config_yaml_leaves_out():
    settings = record([]).settings
    assert (settings["lora"]["alpha"], settings["objective"]["beta"]) == (32, 0.1)
    assert (settings["optimizer"]["options"]["eps"], settings["schedule"]["warmup_ratio"]) == (1e-8, 0.05)
    assert "lisa" not in settings


def test_a_resumed_run_keeps_its_defaults_and_choices():
    attempt = record([*CHOSEN, *OLD_DEFAULTS, "chat_template_kwargs.enable_thinking=false"])
    assert dump_used_settings(attempt.keep_choices(load())) == attempt.settings


def test_a_setting_that_the_user_drops_or_changes_is_a_change():
    attempt = record([*CHOSEN, "weight_decay=0.3"], given=["lora.rank=4", "schedule.min_ratio=0.5"])
    resumed = attempt.keep_choices(load("weight_decay=0", "warmup_steps=3"))
    assert (resumed.optimizer.weight_decay, resumed.schedule.min_ratio, resumed.schedule.warmup_fraction) == (0, 0, 0)
    assert attempt.compare(dump_used_settings(resumed), {}) == ["lora.rank was 4 and is now 16"]


def test_a_strangers_attempt_supplies_no_code_files_or_trust():
    hostile = ["optimizer=evil.py:Optimizer", "trust_remote_code=true", "template=/a.yaml", "lora.adapter=adapter"]
    attempt = record([*hostile, "callbacks=evil.py:Callback", "rewards=evil.py:reward", "eval=secret"])
    resumed = attempt.keep_choices(load())
    assert dump_used_settings(resumed) == dump_used_settings(load())


def test_a_sweeps_new_trials_get_the_earlier_defaults_and_the_choices_that_apply():
    earlier = EarlierTrials()
    earlier.add({"optimizer.name": "adamw", "lora.rank": 16}, record([*CHOSEN, *OLD_DEFAULTS]))
    same = earlier.keep_choices(load("lora.rank=2"), {"optimizer.name": "adamw", "lora.rank": 2})
    assert (same.lora.rank, same.lora.alpha, same.optimizer.learning_rate) == (2, 8, 0.01)
    other = earlier.keep_choices(load("optimizer=lion"), {"optimizer.name": "lion"})
    assert (other.lora.alpha, other.optimizer.learning_rate, other.optimizer.options) == (8, "auto", {})
    assert earlier.keep_choices(load("method=full"), {"training.method": "full"}).model_dump().get("lora") is None
    assert earlier.batch_size == 4


@pytest.mark.parametrize("settings", [{"optimizer.learning_rate": "auto"}, {}])
def test_a_trial_with_an_open_rate_does_not_get_a_searched_one(settings):
    earlier = EarlierTrials()
    earlier.add({"optimizer.learning_rate": 0.5}, record(CHOSEN, given=["learning_rate=0.5"]))
    assert earlier.keep_choices(load(), settings).optimizer.learning_rate == "auto"


@pytest.mark.parametrize(
    ("first", "then", "search"),
    [
        ([], ["search=grid", "learning_rate=[0.1, 0.2]"], "grid"),
        (["lora.rank=[2, 4]", "search=optuna", "trials=2"], ["search=random"], "random"),
        (["lora.rank=[2, 4]", "scheduler=asha"], ["scheduler=none"], "grid"),
    ],
)
def test_a_stored_sweep_can_be_reused_with_another_search(first, then, search, tmp_path):
    (tmp_path / MARKER).touch()
    write_sweep_file(SweepDir(tmp_path), load_config(SweepConfig, "m", ["data=d", *first]), "eval/loss")
    config = load_config(SweepConfig, read_if_stored(tmp_path / "sweep.yaml"), then)
    assert (config.search_name, config.scheduler.name) == (search, "none")


@pytest.mark.integration
def test_an_automatic_validation_set_is_recorded_and_kept(tmp_path, monkeypatch):
    unpack(ARCHIVES[-1], tmp_path)
    monkeypatch.chdir(tmp_path)
    settings = ["model=model", "data=sums.csv", "eval_ratio=auto", "global_batch_size=2", "output=new", "resume=auto"]
    assert in_process.train(None, [*settings, "max_steps=1"]).export_dir
    held_out = (tmp_path / "new/held-out.jsonl").read_text()
    monkeypatch.setattr("raylm.data.batching.split._AUTO_RATIO", 0.5)
    assert in_process.train(None, [*settings, "max_steps=2"]).exported_step
    assert in_process.train(tmp_path / "new/config.yaml", ["resume=auto", "max_steps=3"]).steps == 3
    assert [attempt.settings["data"]["eval_ratio"] for attempt in read_attempts(tmp_path / "new")] == [0.1] * 3
    assert (tmp_path / "new/held-out.jsonl").read_text() == held_out
    assert "eval_ratio: auto" in (tmp_path / "new/config.yaml").read_text()


@pytest.mark.integration
def test_a_run_whose_text_is_tokenized_differently_resumes(tmp_path, monkeypatch, caplog):
    from raylm.data.templates.chat import ChatTemplate

    unpack(ARCHIVES[-1], tmp_path)
    run = tmp_path / "runs/lora"
    held_out = (run / "held-out.jsonl").read_text()
    render = ChatTemplate.render
    monkeypatch.setattr(
        ChatTemplate, "render", lambda self, row: render(self, {"messages": [SYSTEM, *row["messages"]]})
    )
    settings = ["resume=auto", "callbacks=[]", "cache=false"]
    assert in_process.train(run / "config.yaml", [*settings, "max_steps=5"]).steps == 5
    assert f"its tokens differ from those that the run began with in raylm {__version__}" in caplog.text
    assert (run / "held-out.jsonl").read_text() == held_out
    data = tmp_path / "sums.csv"
    data.write_text(data.read_text().replace("What is 7 ", "What's 7 "))
    with pytest.raises(CheckpointError, match=r"the content of data\.train \(rows\) has changed"):
        in_process.train(run / "config.yaml", [*settings, "max_steps=6"])


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "reading", "change"),
    [("excel", "file", r"The first change is in .*prices\.xlsx"), ("numbers", "row", "60 usable rows, and now has 59")],
)
def test_a_run_whose_rows_are_read_differently_stops_but_exports(name, reading, change, tmp_path, monkeypatch):
    """Imitates a later release that no longer reads one row, as the file is read or as the row is parsed."""
    from raylm.data.files import readers
    from raylm.data.problems import DropReason, UnusedRow
    from raylm.data.tokenization import row_tokenizer

    unpack(ARCHIVES[0], tmp_path)
    monkeypatch.chdir(tmp_path)
    read_sheet = readers.READERS[".xlsx"]
    parse_text = row_tokenizer.parse_text

    def parse_all_but_one(text, *arguments):
        if '"net": 7.50' in text:
            raise UnusedRow(DropReason.EMPTY, "is empty.")
        return parse_text(text, *arguments)

    if reading == "file":
        monkeypatch.setitem(readers.READERS, ".xlsx", lambda *given: islice(read_sheet(*given), 59))
    else:
        monkeypatch.setattr(row_tokenizer, "parse_text", parse_all_but_one)
    with pytest.raises(CheckpointError, match=change) as caught:
        in_process.train(tmp_path / f"runs/{name}/config.yaml", ["resume=auto", "callbacks=[]", "cache=false"])
    assert "this release reads other rows from it than raylm 0.9.0" in caught.value.remedy
    assert raylm.export(f"runs/{name}", output="again").step == 3
    assert main(["report", f"runs/{name}"]) == 0


@pytest.mark.integration
def test_a_run_that_trained_on_squads_answers_as_json_stops(tiny_model_dir, tmp_path, monkeypatch):
    rows = [{"question": f"Who is {n}?", "answers": {"text": ["Al"], "answer_start": [n]}} for n in range(4)]
    data = write_rows(tmp_path / "squad.jsonl", rows)
    settings = [f"model={tiny_model_dir}", f"data={data}", "columns.prompt=question", "columns.response=answers"]
    settings += [f"output={tmp_path}/run", "cache=false", "global_batch_size=2", "resume=auto"]
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("raylm.data.formats.renaming.read_answer", lambda row, name: row[name])
        earlier_release.setattr("raylm.training.attempt.Attempt", partial(Attempt, format=16))
        in_process.train(None, [*settings, "max_steps=1"])
    with pytest.raises(CheckpointError, match=r"It read the column answers in .*squad\.jsonl as JSON") as caught:
        in_process.train(None, [*settings, "max_steps=2"])
    assert "raylm export" in caught.value.remedy
