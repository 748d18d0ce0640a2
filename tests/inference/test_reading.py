"""Every command gives a run's model the prompts that it was trained on."""

import json
import shutil
from collections.abc import Callable
from contextlib import nullcontext
from itertools import product, takewhile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import raylm
from raylm.cli import main
from raylm.config.load import dump_yaml, load_config
from raylm.errors import ConfigError, DataError, RunDirError
from raylm.exporting.checkpoint import prepare_export_tokenizer, record_settings
from raylm.inference.backends.codec import TextCodec
from raylm.inference.backends.protocol import Request
from raylm.inference.plan import EnginePlan
from raylm.inference.reading import read_like_run
from raylm.models.files.export_record import find_record
from raylm.models.tokenizer import load_tokenizer
from raylm.runs.attempts import ATTEMPT, Attempt, append_attempt
from raylm.runs.run_dir import HELD_OUT_FILE, MARKER, RunDir
from raylm.training.data.datasets import prepare_data
from raylm.training.resolve import resolve, resolve_with_tokenizer
from tests.data.support import bare, bot, iterate_rows, user

Train = Callable[..., list[int]]
SHOP = "sample_id,product,question,answer,label\ns3,Kettle,who?,yes,1\n"
JOINED = ["columns.prompt=product,question", "columns.response=answer"]
REVIEW = "text,label\nThe film was good,positive\n"
REWARDS = "rewards=reading_rewards.py:one"
GRPO = ["objective=grpo", REWARDS, "rollout.max_tokens=4"]
DATED = "{{ strftime_now('%Y') }}{{ mood }}"
CASES = {
    "joined columns": ("a.csv", SHOP, JOINED, "user\nKettle\n\nwho?"),
    "unknown names": ("a.csv", "en,fr\nwho?,qui\n", ["columns={prompt: en, response: fr}"], "user\nwho?"),
    "left out": (
        "a.csv",
        "id,en,fr,system,Image\n7,who?,qui,SAP,a.jpg\n",
        ["columns={prompt: en, response: fr, id: [], system: [], Image: []}"],
        "user\nwho?",
    ),
    "pipes": ("a.csv", "question|answer\nwho, me?|yes, you\n", [], "user\nwho, me?<"),
    "labels": ("a.csv", REVIEW, [], "user\nThe film"),
    "system": ("a.csv", SHOP, [*JOINED, "system=Be short."], "system\nBe short."),
    "template": ("a.csv", REVIEW, ["template=Q: {input_text} A:\n"], "Q: The film"),
    "variables": ("a.csv", REVIEW, ["date=2020-02-03", "chat_template_kwargs={mood: calm}"], "2020calm"),
    "roles": (
        "a.jsonl",
        json.dumps({"messages": [{"role": "guest", "content": "who?"}, bot("yes")]}),
        ["role_map={guest: user}"],
        "user\nwho?",
    ),
    "bare": ("{path: a.csv, format: text2text}", "input,output\nwho?,yes\n", [], "who?"),
    "wrapped": ("a.jsonl", json.dumps(bare("who?", "yes")), [r"template=Q: {input_text}\nA:"], "Q: who?\nA:"),
    "online labels": ("a.csv", REVIEW, GRPO, "user\nThe film"),
    "online text": ("a.csv", "text\nThe film was\n", GRPO, "The film was"),
    "online text after a system prompt": ("a.csv", "text\nThe film was\n", GRPO, "The film was"),
    "online prompt": ("a.csv", "prompt,question,answer\nSay who,who?,yes\n", GRPO, "user\nSay who"),
    "guessed columns": ("a.csv", REVIEW.replace("text", "review"), [], "user\nThe film"),
    "no template": ("a.csv", "prompt,completion\nwho?,yes\n", [], "who?"),
}
UNANSWERED = {
    "online labels": "text\nThe film was good\n",
    "guessed columns": "review,product\nThe film was good,Kettle\n",
    "no template": "prompt\nwho?\n",
    "bare": "input\nwho?\n",
}


@pytest.fixture
def train(tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Train:
    """Returns a function that writes the folder `run` without taking a step, and returns its first prompt."""
    monkeypatch.chdir(tmp_path)
    Path("reading_rewards.py").write_text("def one(completions, **columns):\n    return [1] * len(completions)")
    shutil.copytree(tiny_model_dir, "base")
    tokenizer = load_tokenizer("base")
    tokenizer.chat_template = DATED + tokenizer.chat_template
    tokenizer.save_pretrained("base")

    def write_run(*settings: str) -> list[int]:
        resolved = resolve_with_tokenizer(resolve(load_config(raylm.TrainConfig, "base", ["output=run", *settings])))
        config = resolved.config
        run = tmp_path / "run"
        shutil.copytree("base", run / "export")
        exported, _ = prepare_export_tokenizer(config)
        exported.save_pretrained(run / "export")
        record_settings(config, resolved.aliases).add_template(exported).write(run / "export")
        (run / MARKER).touch()
        (run / "config.yaml").write_text(dump_yaml(config.restore_auto(resolved.requested)))
        append_attempt(run, Attempt(0, 0, 1, config.model_dump(mode="json"), {}, aliases=resolved.aliases))
        (row,) = prepare_data(resolved, tmp_path, tmp_path).table.stored.to_pylist()
        return row["input_ids"][: [*row["loss_mask"], True].index(True)]

    return write_run


class Encoded(BaseException):
    """Ends a command once its first prompt is about to reach the model."""


def open_encoder(plan: EnginePlan, **_: object) -> nullcontext[SimpleNamespace]:
    """Returns an engine without weights, which encodes a prompt as the backends do."""

    def encode(requests: list[Request]) -> None:
        raise Encoded(TextCodec(plan.config).encode(requests[0], 128).ids)

    return nullcontext(SimpleNamespace(generate=encode))


def generate(*settings: str) -> dict[str, Any]:
    raylm.generate(
        load_config(raylm.GenerateConfig, "run", ["data=a.csv", "output=out.jsonl", "max_tokens=1", *settings])
    )
    return json.loads(Path("out.jsonl").read_text())


@pytest.mark.parametrize("case", CASES)
def test_all_commands_give_the_trained_prompt(
    train: Train, case: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    source, text, settings, expected = CASES[case]
    file = "a.jsonl" if source == "a.jsonl" else "a.csv"
    Path(file).write_text(text)
    if case == "no template":
        Path("base/chat_template.jinja").unlink()
    if case == "online text after a system prompt":
        first_stage = load_config(raylm.TrainConfig, "base", [f"data={file}", "system=Be short."])
        prepare_export_tokenizer(first_stage)[0].save_pretrained("base")
    trained = train(f"data={source}", *settings)
    assert expected in load_tokenizer("base").decode(trained)

    capsys.readouterr()
    assert main(["data", "preview", "run/config.yaml", "--json"]) == 0
    (row,) = json.loads(capsys.readouterr().out)
    assert [token[0] for token in takewhile(lambda token: not token[2], row["tokens"])] == trained

    monkeypatch.setattr("raylm.inference.generate.open_engine", open_encoder)
    monkeypatch.setattr("raylm.inference.launch.open_engine", open_encoder)
    files = [file]
    if case in UNANSWERED:
        Path("new.csv").write_text(UNANSWERED[case])
        files.append("new.csv")
    commands = [["generate", f"data={name}", "overwrite=true"] for name in files]
    commands += [["evaluate", f"data={name}", "against=null", REWARDS] for name in files]
    if settings != GRPO:
        commands.append(["evaluate", f"data={file}", "against=null", "metrics=exact_match"])
    shutil.copytree("run/export", "copy")
    for model, (command, *options) in product(["run", "copy"] if settings == GRPO else ["copy"], commands):
        with pytest.raises(Encoded) as encoded:
            main([command, model, "max_tokens=1", *options])
        assert encoded.value.args[0] == trained, options


def test_columns_joined_into_plain_text_are_no_prompt(train: Train) -> None:
    Path("a.csv").write_text("question,answer\nwho?,yes\n")
    train("data=a.csv", "columns.text=question,answer")
    assert generate()["messages"] == [user("who?")]


def test_the_output_keeps_other_columns_and_can_be_trained_on(train: Train) -> None:
    Path("a.csv").write_text(SHOP)
    train("data=a.csv", *JOINED)
    line = generate()
    assert (line["sample_id"], line["reference"], line["input_label"]) == ("s3", "yes", "1")
    with pytest.raises(RunDirError, match="columns"):
        generate("columns.prompt=question")
    Path("teacher.jsonl").write_text(json.dumps(line | {"completion": "no", "finish_reason": "stop"}))
    (read,) = iterate_rows([raylm.SourceConfig(path="teacher.jsonl")])
    assert read.row.fields["messages"] == [user("Kettle\n\nwho?"), bot("no")]


@pytest.mark.parametrize(
    ("text", "settings", "kept"),
    [
        ("prompt,completion,label\nwho?,yes,true", [], {"input_completion": "yes", "input_label": "true"}),
        ("question,answer,reference,note\nwho?,yes,me,", [], {"answer": "yes", "reference": "me", "note": ""}),
        ("prompt,chosen,rejected\nwho?,yes,no", [], {"reference": "yes", "rejected": "no"}),
        ("prompt,chosen,rejected,reference\nwho?,yes,no,me", [], {"input_chosen": "yes"}),
        ("question,prompt\nwho?,v2", ["columns.prompt=question"], {"input_prompt": "v2"}),
        ("question,answer,Label\nwho?,yes,a", [], {"input_Label": "a"}),
    ],
)
def test_no_column_is_lost(train: Train, text: str, settings: list[str], kept: dict[str, str]) -> None:
    Path("base").rename("run")
    Path("a.csv").write_text(text)
    line = generate(*settings)
    assert {name: line[name] or "" for name in kept} == kept
    Path("teacher.jsonl").write_text(json.dumps(line | {"completion": "no", "finish_reason": "stop"}))
    assert main(["data", "preview", "run", "data=teacher.jsonl"]) == 0


def test_bare_answers_are_not_reused_for_chat(train: Train) -> None:
    Path("a.csv").write_text("input,output\nwho?,yes\n")
    train("data={path: a.csv, format: text2text}")
    generate()
    with pytest.raises(RunDirError, match="template"):
        generate("template=auto")


def test_guessed_columns_leave_rewards_their_answer_and_perplexity_its_text(train: Train) -> None:
    Path("a.csv").write_text(REVIEW)
    train("data=a.csv", *GRPO)
    Path("b.csv").write_text("text,label,product\nGood,positive,Pan\n")
    Path("c.csv").write_text("text\nGood\n")
    config = raylm.EvaluateConfig(model="run", data=["b.csv", "c.csv"])
    assert read_like_run(config, find_record("run/export"), as_prompts=True).data[0].columns == {"prompt": "text"}
    sources = read_like_run(config, find_record("run/export")).data
    assert [source.columns for source in sources] == [{"prompt": "text", "response": "label"}, {}]


def test_a_file_may_lack_the_answer_but_no_part_of_the_prompt(train: Train) -> None:
    Path("a.csv").write_text(SHOP)
    train("data=a.csv", *JOINED)
    Path("a.csv").write_text("key,Product,question\nk,Pan,why?\n")
    line = generate("columns.id=key")
    assert (line["id"], line["messages"]) == ("k", [user("Pan\n\nwhy?")])
    Path("a.csv").write_text("question\nwhy?\n")
    with pytest.raises(DataError, match="product"):
        generate("overwrite=true")
    assert generate("overwrite=true", "columns.prompt=question")["messages"] == [user("why?")]


def test_scoring_gets_the_runs_columns(train: Train) -> None:
    Path("a.csv").write_text("q,good,bad\nwho?,yes,no\n")
    Path("b.csv").write_text("q,prompt,response\n1,who?,yes\n")
    train("data=a.csv", "objective=dpo", "columns={prompt: q, chosen: good, rejected: bad}")
    config = read_like_run(raylm.ScoreConfig(model="run", data=["a.csv", "b.csv"]), find_record("run/export"))
    assert [source.columns for source in config.data] == [{"prompt": "q", "chosen": "good", "rejected": "bad"}, {}]


def test_a_runs_settings_have_the_defaults_that_it_chose(train: Train) -> None:
    Path("a.csv").write_text(REVIEW)
    train("data=a.csv", "objective=grpo", REWARDS)
    attempt = json.loads(Path("run/attempts.jsonl").read_text())
    attempt["settings"]["rollout"]["max_tokens"] = 77
    append_attempt(Path("run"), ATTEMPT.parse(attempt))
    assert RunDir(Path("run").absolute()).read_evaluation_settings().rollout.max_tokens == 77


def test_choices_stay_text() -> None:
    def load(value: str) -> dict[str, Any]:
        return load_config(raylm.GenerateConfig, "m", ["prompts=a", f"structured_outputs={value}"]).structured_outputs

    assert load("{choice: [yes, No, 0, 1.50]}") == {"choice": ["yes", "No", "0", "1.50"]}
    assert load("{json: {enum: [true, 2]}}") == {"json": {"enum": [True, 2]}}
    with pytest.raises(ConfigError, match="structured_outputs"):
        load("{choice: yes}")


def test_image_settings_follow_the_run(train: Train) -> None:
    Path("other").mkdir()
    for name in ("a.csv", "b.csv"):
        Path(name).write_text("question,answer,photo\nwho?,yes,0.png\n")
    train("data={path: a.csv, image_folder: other, columns: {images: []}}", *GRPO)
    config = load_config(raylm.EvaluateConfig, "run", ["data=b.csv"])
    (beside,) = read_like_run(config, find_record("run/export")).data
    assert beside.columns == {"images": ()}
    assert beside.image_folder is None
    Path("run", HELD_OUT_FILE).touch()
    run = RunDir(Path("run").absolute()).read_evaluation_settings()
    assert run.data.eval[0].columns == {"images": ()}


def test_evaluation_obeys_a_run_that_forbids_image_paths(train: Train) -> None:
    row = {"question": "why?", "answer": "no"}
    Path("a.csv").write_text(REVIEW)
    Path("b.jsonl").write_text(json.dumps(row))
    train("data=a.csv", "data.eval=b.jsonl", "data.allow_image_paths=false")
    Path("b.jsonl").write_text("\n".join(json.dumps({**row, "image": image}) for image in ("data:,", "/secret.png")))
    with pytest.raises(DataError, match=r"line 2.*allow_image_paths"):
        raylm.evaluate("run")
