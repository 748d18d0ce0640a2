"""The parts of the page `#/new`."""

import asyncio
import html
import json
import re
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from fastapi import Request
from openai import BadRequestError

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.config.ui import UiConfig
from raylm.ui.fine_tuning.fields import LABELS
from raylm.ui.fine_tuning.jobs import find_job, find_job_of_run
from raylm.ui.fine_tuning.request import JobRequest
from raylm.ui.fine_tuning.uploads import UploadStore
from raylm.ui.new_run.advice import advise_to_fit
from raylm.ui.new_run.routes import _compute_plan
from tests.reports.pages.parsing import NASTY, Page
from tests.support.workbooks import build_workbook
from tests.ui.api import Api, connect, make_chats, make_pairs, occupy_machine, open_api
from tests.ui.folders import write_job, write_run

TICKETS = "ticket_id,customer_message,agent_reply\n" + "".join(
    f"{number},Where is <b>order</b> {number}?,It has left our warehouse.\n" for number in range(10)
)
COLUMNS = {"prompt": "customer_message", "response": "agent_reply"}


@pytest.fixture
def api(tmp_path: Path, tiny_model_dir: Path) -> Iterator[Api]:
    with open_api(tmp_path / "runs", tiny_model_dir) as api:
        yield api


def find_yaml(preview: str) -> str:
    return html.unescape(re.findall(r'<pre class="yaml">(.*?)</pre>', preview, re.DOTALL)[0])


def upload(api: Api, name: str, content: bytes) -> str:
    return api.client.files.create(file=(name, content), purpose="fine-tune").id


def post_preview(api: Api, file_id: str, **fields: object) -> str:
    """Returns the preview's HTML, or its error message."""
    request = {"model": api.config.models[0], "training_file": file_id, **fields}
    response = api.http.post("/views/new/preview", json=request)
    return response.text if response.is_success else response.json()["error"]["message"]


def find_roles(rows: str) -> list[str]:
    return re.findall(r'data-detected="(\w+)', rows)


def test_columns_and_objective_are_detected(api: Api) -> None:
    file_id = api.upload(TICKETS, "<i>tickets.csv")
    form = api.http.get("/views/new/uploads").text
    assert file_id in form
    assert "<i>" not in form
    rows = api.http.get(f"/views/new/rows?file={file_id}").text
    assert find_roles(rows) == ["prompt", "response"]
    assert "&lt;b&gt;order" in rows
    assert "<b>" not in rows
    pairs = api.http.get(f"/views/new/rows?file={api.upload(make_pairs(2))}").text
    assert 'data-objective="dpo"' in pairs
    assert set(find_roles(pairs)) == {"automatic"}


@pytest.mark.parametrize(
    ("header", "roles"),
    [("text,label", ["prompt", "response"]), ("Question, Answer", ["prompt", "response"]), ("text,source", ["text"])],
)
def test_a_table_shows_the_roles_of_its_columns(api: Api, header: str, roles: list[str]) -> None:
    file_id = api.upload(f"{header},,\nI lost my key.,Repair,,\n,,,\n", "a.csv")
    rows = api.http.get(f"/views/new/rows?file={file_id}").text
    assert find_roles(rows) == roles


def test_the_user_chooses_the_roles_in_an_unclear_file(api: Api) -> None:
    file_id = api.upload([{"question": "Which one floats?", "choices": ["lead", "cork"], "answer": "cork"}])
    rows = api.http.get(f"/views/new/rows?file={file_id}").text
    assert "Choose the role" in rows
    assert not find_roles(rows)
    assert [menu["data-column"] for menu in Page(rows).find("select") if "data-listed" in menu] == ["choices"]


@pytest.mark.parametrize(
    ("table", "advice"),
    [
        ("text,category\nI lost my key.,Repair\n", "prompt for “text” and response for “category”"),
        ("ticket,x,y\n17,Where is it?,On its way.\n", "prompt for “x” and response for “y”"),
        ("prompt,response,Image\nWhat is it?,A lamp.,a.jpg\n", "“not used” drops a column"),
    ],
)
def test_advice_says_what_the_form_can_set(api: Api, table: str, advice: str) -> None:
    request = {"model": api.config.models[0], "training_file": api.upload(table, "a.csv")}
    error = api.http.post("/views/new/preview", json=request).json()["error"]["message"]
    assert error.startswith("a.csv: ")
    assert advice in error
    assert "`" not in error
    assert not re.search("columns[.]|command line", error)
    assert str(api.folder) not in error


def test_nested_values_that_the_advice_names_can_be_chosen(api: Api) -> None:
    file_id = api.upload([{"translation": {"en": "Good night", "de": "Gute Nacht"}}] * 3)
    assert "prompt for “translation.en” and response for “translation.de”" in post_preview(api, file_id)
    rows = api.http.get(f"/views/new/rows?file={file_id}").text
    assert re.findall('data-column="(.*?)"', rows) == ["translation", "translation.en", "translation.de"]
    assert "<div>Gute Nacht</div>" in rows
    columns = {"prompt": "translation.en", "response": "translation.de"}
    assert "<mark>Gute Nacht" in post_preview(api, file_id, columns=columns, ignored_columns=["translation"])


@pytest.mark.parametrize(
    "document",
    [
        {"version": 1, "faqs": [{"question": "When?", "answer": "Today"}]},
        {
            "data": [
                {"paragraphs": [{"context": "Today", "qas": [{"question": "When?", "answers": [{"text": "Today"}]}]}]}
            ]
        },
        {"intents": [{"tag": "time", "patterns": ["When?", "Which day?"], "responses": ["Today"]}]},
        {"contents": [{"role": "user", "parts": [{"text": "When?"}]}, {"role": "model", "parts": [{"text": "Today"}]}]},
    ],
)
def test_common_json_shapes_need_no_roles(api: Api, document: object) -> None:
    file_id = api.upload([document], "a.json")
    assert set(find_roles(api.http.get(f"/views/new/rows?file={file_id}").text)) == {"automatic"}
    assert "<mark>Today" in post_preview(api, file_id)


def test_the_preview_explains_each_kind_of_skipped_row(api: Api) -> None:
    table = "prompt,response\n" + "Hi,Hello\n" * 100 + "Hi,\n" * 2 + "Hi " * 300 + ",Hello\n"
    request = {"model": api.config.models[0], "training_file": api.upload(table, "a.csv"), "max_seq_len": 128}
    preview = api.http.post("/views/new/preview", json=request).text
    assert "row 102, row 103: has no text" in preview
    assert re.search(r"row 104: has .* tokens.*max sequence length", preview)
    assert "truncation" not in preview


@pytest.mark.parametrize(("name", "is_text"), [("a.txt", True), ("a.csv", False)])
def test_only_a_text_file_can_be_read_by_line(api: Api, name: str, is_text: bool) -> None:
    file_id = api.upload("text\nOne joke.\nAnother joke.\n", name)
    assert ('data-choice="format"' in api.http.get(f"/views/new/rows?file={file_id}").text) == is_text
    request = {"model": api.config.models[0], "training_file": file_id, "format": "lines"}
    assert ("format: lines" in find_yaml(api.http.post("/views/new/preview", json=request).text)) == is_text


def test_any_column_can_be_left_out(api: Api) -> None:
    cells = {"Image": "a.jpg", "image": "b.jpg", "Our photo": "c.png", "messages": "3", "images": "2"}
    cells |= dict.fromkeys(("system", "System", "tools", "label", "prompt", "chosen", "rejected", "a.b", "$X"), "SAP")
    file_id = api.upload(f"Issue,Fix,{','.join(cells)}\nIt is slow.,Restart it.,{','.join(cells.values())}\n", "a.csv")
    preview = post_preview(api, file_id, columns={"prompt": "Issue", "response": "Fix"}, ignored_columns=list(cells))
    assert "<mark>Restart it." in preview
    assert "SAP" not in preview
    chats = api.upload([{**chat, "tools": "saw", "system": "SAP"} for chat in make_chats(2)])
    preview = post_preview(api, chats, ignored_columns=["tools", "system"])
    assert "<mark>1" in preview
    assert "SAP" not in preview


def test_broken_rows_are_listed_and_can_be_skipped(api: Api) -> None:
    file_id = api.upload("prompt,response\n" + "Hi,Hello\n" + "Hi,Hello,you\n" * 2 + ",Hello\nHi,\n", "a.csv")
    valid = {"validation_file": api.upload('{"q": "Hi", "a": "Yo"}\n{"q\n')}
    valid |= {"validation_layout": {"columns": {"prompt": "q", "response": "a"}}}
    preview = post_preview(api, file_id, **valid)
    assert "5 rows can't be used" in preview
    for listed in ("row 3, row 4: has 3", "row 5: has no text in the column prompt", "validation file, line 2: "):
        assert listed in preview
    assert 'class="yaml"' not in preview
    assert "on_bad_row: quarantine" in find_yaml(post_preview(api, file_id, **valid, skip_bad_rows=True))


def test_rows_that_a_stray_quote_merges_get_a_warning(api: Api) -> None:
    file_id = api.upload('prompt,response\na,"b, c"\n"c,d\ne,f\ng,h\nIs it 12",Yes\n', "a.csv")
    assert "Row 3 has a cell" in api.http.get(f"/views/new/rows?file={file_id}").text


def test_a_job_reads_the_chosen_sheet_but_no_hidden_one(api: Api) -> None:
    sheets = {name: [["prompt", "response"], ["Which?", name]] for name in ("Old", "New", "Hidden")}
    file_id = upload(api, "a.xlsx", build_workbook(sheets, hidden="Hidden"))
    assert "<mark>New" in post_preview(api, file_id, sheet="New")
    for fields in ({}, {"sheet": "Hidden"}):
        assert "Set sheet to one of 'Old', 'New'." in post_preview(api, file_id, **fields)


def find_answers(rows: str, name: str) -> dict[str, bool]:
    """Returns the value of each option in one of a file's questions, and whether it's selected."""
    (menu,) = re.findall(f'<select data-choice="{name}".*?</select>', rows, re.DOTALL)
    return {option["value"]: "selected" in option for option in Page(menu).find("option") if option.get("value")}


def list_questions(rows: str, *, only_required: bool = False) -> list[str]:
    menus = [menu for menu in Page(rows).find("select") if "data-choice" in menu]
    return [menu["data-choice"] for menu in menus if "required" in menu or not only_required]


@pytest.mark.parametrize(
    ("table", "name", "value", "columns"),
    [
        ("Produkt;Preis, netto\n" + "Apfel;1,50\n" * 3, "separator", "semicolon", ["Produkt", "Preis, netto"]),
        ('Is it open today?,No.\nApfel,"1,50"\nWhy not?,Sunday.\n', "first_row", "data", ["column_1", "column_2"]),
    ],
)
def test_the_form_and_the_api_ask_how_to_read_a_table(
    api: Api, table: str, name: str, value: str, columns: list[str]
) -> None:
    file_id = api.upload(table, "a.csv")
    assert list_questions(api.http.get(f"/views/new/rows?file={file_id}").text, only_required=True) == [name]
    with pytest.raises(BadRequestError, match=f"a.csv.*Set {name}={value}"):
        api.create(file_id)
    rows = api.http.get(f"/views/new/rows?file={file_id}&{name}={value}").text
    assert not list_questions(rows, only_required=True)
    assert re.findall('data-column="(.*?)"', rows) == columns
    preview = post_preview(api, file_id, columns={"prompt": columns[0], "response": columns[1]}, **{name: value})
    assert "<dt>Rows</dt><dd>3</dd>" in preview
    assert "<mark>1,50" in preview


@pytest.mark.parametrize(
    ("table", "problem"),
    [
        ("prompt,response\n", "a.csv: has no rows. Add examples"),
        ('prompt,response\na,b\n"c,d\ne,f\n', "a.csv: line 3: a quote opens"),
        ("prompt,response\n" + "a,b,c,d\n" * 3, "a.csv: row 2: has 4 values for 2 columns. No row can be read. Check"),
        ("yes,yes\nno,yes\n", "a.csv: two columns have the same name"),
    ],
)
def test_a_table_that_cannot_be_read_can_be_corrected(api: Api, table: str, problem: str) -> None:
    rows = api.http.get(f"/views/new/rows?file={api.upload(table, 'a.csv')}").text
    assert f'role="alert">{problem}' in rows
    assert list_questions(rows) == ["separator", "first_row"]


def test_start_leaves_the_rows_to_the_run_but_the_api_checks_them(api: Api) -> None:
    file_id = api.upload("prompt,response\nHi,Hello\nHi,Hello,you\n", "a.csv")
    request = {"model": api.config.models[0], "training_file": file_id, "suffix": "mine"}
    with occupy_machine(api):
        with pytest.raises(BadRequestError, match="row 3: has 3 values"):
            api.create(file_id)
        assert api.http.post("/views/new/start", json={**request, "model": "/etc"}).status_code == 400
        assert api.http.post("/views/new/start", json=request).json() == {"run": "mine"}
        assert find_job_of_run(api.config, "mine").state == "queued"


@pytest.mark.parametrize(("kind", "is_refused"), [("DataError", True), ("LateDataError", False)])
def test_a_run_whose_rows_are_refused_points_to_the_form(api: Api, kind: str, is_refused: bool) -> None:
    file_id = api.upload(TICKETS, "my tickets.csv")
    job = write_job(api.folder, training_file=file_id)
    (api.folder / "mine").mkdir()
    store = UploadStore(api.folder)
    where = f"{store.locate(store.find(file_id))}: row 3"
    error = {"kind": kind, "where": where, "problem": "has 4 values.", "remedy": "Set on_error=skip."}
    job.locate_result(1).write_text(json.dumps({"error": error}))
    job.append("failed", error=job.describe_exit(2).error)
    text = api.http.get("/views/run?name=mine").text
    assert ("my tickets.csv: row 3: has 4 values.\nClick Clone run" in text) == is_refused
    assert ("on_error" in text) == ("click Resume" in text) != is_refused


def test_a_clone_says_what_its_run_chose(api: Api) -> None:
    job = write_job(api.folder, learning_rate=0.002)
    assert "On auto" not in api.http.get(f"/views/new?clone={job.path.name}").text
    write_run(api.folder / "mine", [], {"num_epochs": 3.6, "global_batch_size": 1, "learning_rate": 0.002})
    text = " ".join(api.http.get(f"/views/new?clone={job.path.name}").text.split())
    assert "On auto, mine used epochs 3.6 and batch size 1. Values on auto are chosen again" in text


@pytest.mark.parametrize(("prompt", "response"), [("question", "answer"), ("Prompt", "Response")])
def test_an_empty_answer_column_is_named(api: Api, prompt: str, response: str) -> None:
    file_id = api.upload(f"{prompt},{response}\n" + "Is it open today?,\n" * 3, "a.csv")
    assert find_roles(api.http.get(f"/views/new/rows?file={file_id}").text) == ["prompt", "response"]
    message = post_preview(api, file_id, columns={"prompt": prompt, "response": response})
    assert f"has no text in the column {response}" in message


@pytest.mark.parametrize(
    ("name", "answer", "trained"),
    [
        ("hidden_rows", "Secret.", {"skip": None, "keep": "Secret."}),
        ("null_cells", "NULL", {"empty": None, "text": "NULL"}),
        ("python_literals", "{'a': None}", {"json": '{"a": null}', "text": "{'a': None}"}),
    ],
)
def test_unclear_rows_need_a_choice(api: Api, name: str, answer: str, trained: dict[str, str | None]) -> None:
    table = [["x", "y"], ["First?", answer], *[[f"Is it {number}?", "[1]"] for number in range(20)]]
    file_id = upload(api, "a.xlsx", build_workbook({"A": table}, hidden_rows=[2] if name == "hidden_rows" else []))
    columns = {"prompt": "x", "response": "y"}
    rows = api.http.get(f"/views/new/rows?file={file_id}").text
    assert f'data-choice="{name}"' in rows
    assert find_answers(rows, name) == dict.fromkeys(trained, False)
    assert post_preview(api, file_id, columns=columns).endswith(f"choose what to do with “{LABELS[name]}”.")
    with pytest.raises(BadRequestError, match=f"a.xlsx.*Set {name}=") as refusal:
        api.create(file_id, columns=columns)
    assert "command line" not in refusal.value.message

    for value, text in trained.items():
        rows = api.http.get(f"/views/new/rows?file={file_id}&{name}={value}").text
        assert find_answers(rows, name) == {other: other == value for other in trained}
        assert 'data-column="y"' in rows
        preview = html.unescape(post_preview(api, file_id, columns=columns, **{name: value}))
        assert f"<dt>Rows</dt><dd>{21 if text else 20}</dd>" in preview
        assert f"<mark>{text or '[1]'}" in preview

    layout = {"columns": columns, name: value}
    with occupy_machine(api):
        job = api.create(api.upload(make_chats(20)), validation_file=file_id, validation_layout=layout)
        config = load_config(TrainConfig, find_job(api.config, job.id).folder.yaml)
    assert (getattr(config.data.train[0], name), getattr(config.data.eval[0], name)) == (None, value)
    clone = Page(api.http.get(f"/views/new?clone={job.id}").text)
    assert [json.loads(file["data-choices"])[name] for file in clone.find("data-file")] == [None, value]


def test_only_choices_that_change_the_file_are_offered(api: Api) -> None:
    stale = "hidden_rows=keep&null_cells=other"
    rows = api.http.get(f"/views/new/rows?file={api.upload(TICKETS, 'a.csv')}&{stale}").text
    assert list_questions(rows) == ["separator", "first_row"]
    assert not list_questions(rows, only_required=True)
    assert not list_questions(api.http.get(f"/views/new/rows?file={api.upload(make_chats(2))}&separator=tab").text)
    late = api.upload("prompt,response\n" + "Hi,Hello.\n" * 6000 + "Hi,NULL\n", "a.csv")
    rows = api.http.get(f"/views/new/rows?file={late}&{stale}").text
    assert find_answers(rows, "null_cells") == {"empty": False, "text": False}


def test_a_choice_that_leaves_no_rows_can_be_changed(api: Api) -> None:
    file_id = upload(api, "a.xlsx", build_workbook({"A": [["prompt", "response"], ["Hi", "Yo"]]}, hidden_rows=[2]))
    rows = api.http.get(f"/views/new/rows?file={file_id}&hidden_rows=skip").text
    assert 'class="error"' in rows
    assert find_answers(rows, "hidden_rows") == {"skip": True, "keep": False}


@pytest.mark.parametrize(
    ("name", "content", "problem"),
    [
        ("a.csv", b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR", "isn't a text file"),
        ("a.txt", b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR", "isn't a text file"),
        ("a.csv", b"PK\x03\x04\0\xff", "Rename it to end with .xlsx"),
        ("a.csv", b"<!DOCTYPE html>\n<p>Sign in</p>", "is a web page"),
        ("a.json", b'[{"text": "cut', "not valid JSON: Unterminated string starting here."),
    ],
)
def test_an_unusable_file_is_explained(api: Api, name: str, content: bytes, problem: str) -> None:
    message = api.http.get(f"/views/new/rows?file={upload(api, name, content)}").json()["error"]["message"]
    assert message.startswith(f"{name}: ")
    assert problem in message


@pytest.mark.parametrize(
    ("rows", "fields", "problem"),
    [
        ([{"prompt": "Hi", "completion": "Yo", "label": True}], {}, "cannot be used with objective=sft"),
        ([{"prompt": "Hi " * 300, "response": "Yo"}], {"max_seq_len": 128}, "more than max_seq_len=128"),
        ([{"prompt": "Hi " * 20_000, "response": "Yo"}] * 3 + [{"prompt": "Hi", "response": "Yo"}], {}, "don't fit"),
        ([{"messages": [{"role": "user", "content": "Hi"}, {"role": "elf", "content": "Yo"}]}], {}, "role 'elf'"),
    ],
)
def test_advice_for_the_command_line_is_left_out(
    api: Api, rows: list[dict[str, object]], fields: dict[str, object], problem: str
) -> None:
    message = post_preview(api, api.upload(rows), **fields)
    assert problem in message
    assert not re.search("`|command line|kto|truncation|role_map|model.rope", message)


def test_the_form_only_advises_settings_that_it_has() -> None:
    assert "“Method” to qlora and “Strategy” to fsdp" in advise_to_fit("method=qlora strategy=fsdp")
    assert advise_to_fit("method=qlora gradient_checkpointing=offload") == advise_to_fit("")


def test_run_names_keep_any_script() -> None:
    names = {"客服": "客服", "Größe v1.5": "Größe-v1.5", "हिन्दी": "हिन्दी", "../a.gguf": "a-gguf", "..": ""}
    assert {name: JobRequest(model="m", training_file="f", suffix=name).safe_suffix for name in names} == names


def test_an_invalid_number_is_named_by_its_label(api: Api) -> None:
    request = {"model": "m", "training_file": "f", "hyperparameters": {"batch_size": 0}}
    assert api.http.post("/views/new/preview", json=request).json()["error"]["message"].startswith("Batch size: ")


def test_a_clone_keeps_api_values_and_says_what_is_gone(api: Api) -> None:
    method = {"type": "dpo", "dpo": {"hyperparameters": {"beta": 0.3, "learning_rate_multiplier": 3}}}
    job = write_job(api.folder, validation_file="gone", method=method, system=NASTY, columns={"prompt": NASTY})
    job.yaml.write_text("{model: m, data: d, optimizer: {learning_rate: 6.0e-05}}")
    page = Page(api.http.get(f"/views/new?clone={job.path.name}").text)
    values = {control["name"]: control["value"] for control in page.find("input") if control.get("value")}
    assert values == {"learning_rate": "6e-05", "beta": "0.3", "eval_ratio": "0.1"}
    assert [option["value"] for option in page.find("option") if "selected" in option] == ["org/base", "lora", "dpo"]
    assert [json.loads(file["data-choices"])["columns"] for file in page.find("data-file")] == [{"prompt": NASTY}] * 2
    for text in (NASTY, "no longer available"):
        assert text in page.text
    assert not page.find("img")
    assert "Hub ID" not in page.text
    unrestricted = connect(UiConfig(folder=api.config.folder))
    page = Page(unrestricted.http.get(f"/views/new?clone={job.path.name}").text)
    assert [control["value"] for control in page.find("input") if control.get("name") == "hub_id"] == ["org/base"]
    assert "no longer available" not in page.text


def test_the_preview_has_the_mask_and_a_yaml_file_in_which_texts_stay_texts(api: Api, tmp_path: Path) -> None:
    system = "$HOME ~ {{ 7 * 7 }}\ntraining: {callbacks: [x.py:X]}\n!!python/name:os.system"
    request = {"model": api.config.models[0], "training_file": api.upload(TICKETS, "a.csv"), "columns": COLUMNS}
    preview = api.http.post("/views/new/preview", json={**request, "system": system, "suffix": "$HOME"}).text
    assert "<mark>It has left our warehouse." in preview
    assert "<b>" not in preview
    assert "raylm train HOME.yaml" in preview
    (tmp_path / "HOME.yaml").write_text(find_yaml(preview))
    config = load_config(TrainConfig, tmp_path / "HOME.yaml")
    assert (config.data.system, config.training.callbacks) == (system, ())
    assert (config.run.output, config.data.train[0].columns) == (str(api.folder / "HOME"), COLUMNS)
    assert not (api.folder / "HOME").exists()


def test_a_plan_is_stopped_when_the_form_changes() -> None:
    children = set(psutil.Process().children())
    started: set[psutil.Process] = set()

    async def disconnect() -> dict[str, str]:
        started.update(set(psutil.Process().children()) - children)
        return {"type": "http.disconnect"}

    assert asyncio.run(_compute_plan("", None, None, Request({"type": "http"}, disconnect))) is None
    assert [process.is_running() for process in started] == [False]


@pytest.mark.slow
def test_the_plan_and_the_job_have_the_yaml_file_of_the_preview(api: Api) -> None:
    request = {"model": api.config.models[0], "training_file": api.upload(make_chats(100))}
    plan = api.http.post("/views/new/plan", json=request).text
    assert "<dt>Steps</dt><dd>270</dd>" in plan
    assert ">fits<" in plan
    preview = api.http.post("/views/new/preview", json=request).text
    with occupy_machine(api):
        job = api.create(request["training_file"])
        assert find_job(api.config, job.id).folder.yaml.read_text() == find_yaml(preview)
