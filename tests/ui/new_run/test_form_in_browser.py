"""The form in Chromium. No plan is computed: tests/e2e/test_web_page.py does that."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from playwright.sync_api import Page, Route, expect

import raylm
from raylm.ui.fine_tuning.jobs import find_job_of_run
from tests.data.support import write_rows
from tests.support.ports import free_port
from tests.support.workbooks import build_workbook
from tests.ui.api import make_chats, occupy_machine, open_api
from tests.ui.browser import open_page
from tests.ui.folders import write_job, write_run

pytestmark = pytest.mark.slow

TABLE = "title,body,reply\nLate,Where is it?,On its way.\n"


def test_a_clone_repeats_the_request_until_the_form_changes(tmp_path: Path) -> None:
    with open_api(tmp_path) as api:
        file_id = api.upload(TABLE, "train.csv")
    request = {
        "model": "org/base",
        "training_file": file_id,
        "columns": {"prompt": ["reply", "title"], "response": "body"},
        "ignored_columns": [],
        "method": {"type": "dpo", "dpo": {"hyperparameters": {"n_epochs": 2, "batch_size": 4, "beta": 0.3}}},
        "recipe": "qlora",
        "optimizer": "lion",
        "strategy": "fsdp",
        "lora_rank": 8,
        "system": "\nBe <b>brief</b>.",
        "suffix": "mine",
        "eval_ratio": 0.2,
        "learning_rate": 1e-5,
        "max_seq_len": 1024,
        "max_steps": 5,
        "num_workers": 2,
        "seed": 0,
    }
    write_job(tmp_path, **request).append("paused")
    (tmp_path / "mine").mkdir()
    (tmp_path / "valid.csv").write_text(TABLE)
    with raylm.serve_ui(tmp_path, {"port": free_port()}) as ui, open_page() as page:
        page.route("**/plotly.min.js", lambda route: route.abort())  # slow to load, and there are no charts
        page.route("**/preview", lambda route: route.continue_() if "../" in route.request.post_data else route.abort())
        page.goto(ui.login_url)
        page.get_by_role("link", name="mine").click()
        with page.expect_request("**/preview") as sent:
            page.get_by_role("link", name="Clone run").click()
        assert sent.value.post_data_json == request
        page.locator("[name=model]").select_option("HuggingFaceTB/SmolLM2-135M-Instruct")
        expect(page.get_by_label("Method")).to_have_value("qlora")
        page.locator("[name=model]").select_option("")
        page.get_by_label("Upload a CSV").set_input_files(tmp_path / "valid.csv")  # a new version
        expect(page.get_by_label("Training file").first).not_to_have_value(file_id)
        page.reload()
        expect(page.get_by_label("Role of reply")).to_have_value("prompt")
        expect(page.get_by_label("Objective")).to_have_value("dpo")
        page.get_by_label("Method").select_option("full")
        page.get_by_label("Role of title").select_option("system")
        with page.expect_request(lambda sent: "validation_file" in (sent.post_data or "")) as sent:
            page.get_by_label("Upload a validation set").set_input_files(tmp_path / "valid.csv")
        changed = sent.value.post_data_json
        page.get_by_label("Hub ID").fill("../other")
        page.get_by_label("Hub ID").press("Enter")
        page.get_by_text("'../other' isn't a Hugging Face Hub ID").wait_for()
        page.locator("[name=model]").select_option("Qwen/Qwen3.5-27B")
        assert page.get_by_label("Hub ID").is_hidden()
    assert request.keys() - changed.keys() == {"lora_rank", "eval_ratio"}
    assert changed["columns"] == {"system": "title", "response": "body", "prompt": "reply"}
    assert len({changed["training_file"], file_id, changed["validation_file"]}) == 3
    assert changed["validation_layout"]["columns"] == changed["columns"]


def test_the_form_plans_again_only_when_it_matters_and_outlives_its_view(tmp_path: Path, tiny_model_dir: Path) -> None:
    write_rows(tmp_path / "chats.jsonl", make_chats(20))
    plans: list[Route] = []
    with raylm.serve_ui(tmp_path, {"port": free_port(), "models": [str(tiny_model_dir)]}) as ui, open_page() as page:
        page.route("**/plotly.min.js", lambda route: route.abort())
        page.route("**/views/new/plan", lambda route: plans.append(route))  # never answered
        page.goto(ui.login_url)
        page.get_by_role("link", name="New run").click()
        page.get_by_label("Learning rate").fill("0.001")
        with page.expect_request("**/plan"):
            page.get_by_label("Upload a CSV").set_input_files(tmp_path / "chats.jsonl")

        page.get_by_label("Run name").fill("mine")
        page.get_by_label("Learning rate").fill("0.003")
        expect(page.locator(".yaml")).to_contain_text("learning_rate: 0.003", timeout=60_000)
        plans[0].fulfill(content_type="text/html", body="the first plan")
        page.get_by_text("the first plan").wait_for()
        assert len(plans) == 1

        with page.expect_request("**/plan") as sent:
            page.get_by_label("Optimizer").select_option("lion")
        assert sent.value.post_data_json["optimizer"] == "lion"

        page.get_by_role("link", name="Runs").click()
        page.get_by_text("has no runs yet").wait_for()
        with page.expect_request("**/plan") as again:
            page.go_back()
        assert again.value.post_data_json == sent.value.post_data_json


def test_the_form_follows_its_own_advice_and_loses_nothing(tmp_path: Path, tiny_model_dir: Path) -> None:
    table = "Issue,Fix,system\n" + "Café closed?,Yes.,SAP\n" * 9 + "One,too,many,cells\n"
    (tmp_path / "excel.txt").write_text(table.replace(",", "\t"), encoding="cp1252")
    (tmp_path / "photo.csv").write_bytes(b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR")
    sheets = {name: [["Frage", "Antwort"], ["Open?", "No."]] for name in ("Old", "New")}
    (tmp_path / "valid.xlsx").write_bytes(build_workbook(sheets))
    with raylm.serve_ui(tmp_path, {"port": free_port(), "models": [str(tiny_model_dir)]}) as ui, open_page() as page:
        page.route("**/plotly.min.js", lambda route: route.abort())
        page.route("**/views/new/plan", lambda route: route.abort())
        page.goto(ui.login_url)
        page.get_by_role("link", name="New run").click()
        start = page.get_by_role("button", name="Start")
        page.get_by_label("Upload a CSV").set_input_files(tmp_path / "excel.txt")
        page.get_by_label("Read the text as").select_option("table")
        page.get_by_label("Read the text as").wait_for(state="detached")
        page.get_by_label("Encoding").select_option("cp1252")
        page.get_by_text("Under Data, choose the role").wait_for()
        page.get_by_label("Role of Issue").select_option("prompt")
        page.get_by_label("Role of Fix").select_option("response")
        page.get_by_text("row 11: has 4 values").wait_for()
        expect(start).to_be_disabled()
        page.get_by_label("Skip rows").check()

        page.get_by_label("Upload a validation set").set_input_files(tmp_path / "valid.xlsx")
        page.get_by_label("Sheet").select_option("New")
        page.locator("#validation_file").get_by_label("First row").select_option("header")
        page.get_by_label("Role of Frage").select_option("prompt")
        page.get_by_label("Role of Antwort").select_option("response")
        page.get_by_label("Upload a CSV").set_input_files(tmp_path / "photo.csv")
        page.get_by_text("photo.csv: isn't a text file").wait_for()
        expect(page.get_by_label("Role of Fix")).to_have_value("response")
        assert not list(tmp_path.glob(".raylm-ui/files/*/photo.csv"))

        page.get_by_label("Run name").fill("客服")
        page.get_by_label("Learning rate").fill("0,001")
        page.get_by_label("Max steps").fill("1.000")
        page.reload()
        page.get_by_text("Learning rate: Input should be a valid number. Write it like 0.001").wait_for()
        page.get_by_text("Max steps: Input should be a valid integer").wait_for()
        page.get_by_label("Max steps").fill("1000")
        page.get_by_text("Max steps: Input should be a valid integer").wait_for(state="detached")
        expect(start).to_be_disabled()
        page.get_by_label("Learning rate").fill("2e-4")
        for text in ("客服", "encoding: cp1252", "sheet: New", "prompt: Frage", "on_bad_row: quarantine"):
            expect(page.locator(".yaml")).to_contain_text(text, timeout=60_000)
        expect(page.locator(".tokens").first).to_contain_text("Café closed?")
        expect(page.locator(".tokens").first).not_to_contain_text("SAP")
        expect(start).to_be_enabled()
        page.get_by_text("Can't reach the server").wait_for()  # the plan

        page.on("dialog", lambda dialog: dialog.accept())
        page.get_by_role("button", name="Delete").last.click()
        expect(page.get_by_role("option", name="valid.xlsx")).to_have_count(0)
        page.get_by_role("button", name="Reset form").click()
        expect(page.get_by_label("Run name")).to_have_value("")


def test_a_hub_id_typed_during_a_preview_gets_its_own_plan(tmp_path: Path) -> None:
    write_rows(tmp_path / "chats.jsonl", make_chats(20))
    previews: dict[str, Route] = {}
    valid_preview = '<pre class="yaml"></pre>'
    with raylm.serve_ui(tmp_path, {"port": free_port()}) as ui, open_page() as page:
        page.route("**/plotly.min.js", lambda route: route.abort())
        page.route("**/preview", lambda route: previews.update({route.request.post_data_json["model"]: route}))
        page.route("**/views/new/plan", lambda route: route.fulfill(content_type="text/html", body="a plan"))
        page.goto(ui.login_url)
        page.get_by_role("link", name="New run").click()
        page.locator("[name=model]").select_option("")
        page.get_by_label("Upload a CSV").set_input_files(tmp_path / "chats.jsonl")
        page.get_by_text("Type the model's Hub ID").wait_for()

        hub_id = page.get_by_label("Hub ID")
        hub_id.fill("org/first")
        for model in ("org/first", "org/second"):
            with page.expect_request("**/preview"):
                hub_id.press("Enter")
            hub_id.fill("org/second")
            with page.expect_request("**/plan") as sent:
                previews[model].fulfill(content_type="text/html", body=valid_preview)
            assert sent.value.post_data_json["model"] == model


@contextmanager
def open_form(folder: Path, *models: Path) -> Iterator[Page]:
    """Yields the page of runs. A preview is never answered, like one of a huge file."""
    with raylm.serve_ui(folder, {"port": free_port(), "models": list(map(str, models))}) as ui, open_page() as page:
        page.route("**/plotly.min.js", lambda route: route.abort())
        page.route("**/preview", lambda route: None)
        page.goto(ui.login_url)
        yield page


def upload(page: Page, name: str, text: str, encoding: str = "utf-8") -> None:
    page.get_by_label("Upload a CSV").set_input_files(
        {"name": name, "mimeType": "text/csv", "buffer": text.encode(encoding)}
    )
    expect(page.locator("#training_file .upload-menu option:checked")).to_contain_text(name, timeout=60_000)
    expect(page.get_by_label("Upload a CSV")).to_be_enabled(timeout=60_000)


def test_start_queues_the_run_at_once_and_leaves_the_next_form_alone(tmp_path: Path, tiny_model_dir: Path) -> None:
    with open_api(tmp_path) as api, open_form(tmp_path, tiny_model_dir) as page, occupy_machine(api):
        page.get_by_role("link", name="New run").click()
        upload(page, "a.csv", "prompt,response\nHi,Hello\n")
        page.get_by_label("Run name").fill("first")
        page.get_by_role("button", name="Start").click()
        page.get_by_role("button", name="Stop").wait_for()
        assert find_job_of_run(api.config, "first").state == "queued"

        held: list[Route] = []
        page.route("**/start", lambda route: held.append(route))
        page.get_by_role("link", name="New run").click()
        expect(page.get_by_label("Run name")).to_have_value("")
        upload(page, "b.csv", "prompt,response\nHi,Hello\n")
        page.get_by_role("button", name="Start").click()
        page.get_by_text("Starting…").wait_for()
        page.get_by_role("link", name="Runs").click()
        page.get_by_role("link", name="first").wait_for()
        page.get_by_role("link", name="New run").click()
        page.get_by_label("Run name").fill("third")
        with page.expect_event("requestfinished", lambda request: request.url.endswith("/start")):
            held[0].fulfill(json={"run": "second"})
        page.reload()
        expect(page.get_by_label("Run name")).to_have_value("third")


def test_a_clone_starts_from_its_run_and_says_what_may_change(tmp_path: Path) -> None:
    with open_api(tmp_path) as api:
        file_id = api.upload(TABLE, "train.csv")
    columns = {"prompt": "body", "response": "reply"}
    write_job(tmp_path, training_file=file_id, columns=columns, ignored_columns=["title"], lora_rank=4).append("paused")
    write_run(tmp_path / "mine", [], {"num_epochs": 3.6, "global_batch_size": 1})
    with open_form(tmp_path) as page:
        page.get_by_role("link", name="mine").click()
        page.get_by_role("link", name="Clone run").click()
        page.get_by_text("On auto, mine used epochs 3.6 and batch size 1").wait_for()
        page.get_by_label("LoRA rank").fill("32")
        page.get_by_label("Role of title").select_option("response")
        page.go_back()
        page.get_by_role("link", name="Clone run").wait_for()
        page.go_forward()
        expect(page.get_by_label("LoRA rank")).to_have_value("32")
        page.go_back()
        page.get_by_role("link", name="Clone run").click()
        expect(page.get_by_label("Role of reply")).to_have_value("response")
        expect(page.get_by_label("Role of title")).to_have_value("")
        expect(page.get_by_label("LoRA rank")).to_have_value("4")


def test_a_table_can_be_corrected_and_a_new_file_starts_clean(tmp_path: Path) -> None:
    with open_form(tmp_path) as page:
        page.get_by_role("link", name="New run").click()
        start = page.get_by_role("button", name="Start")
        upload(page, "prices.csv", "Text;Preis, netto\n" + "Äpfel;1,50\n" * 3, "cp1252")
        page.get_by_label("Encoding").select_option("cp1252")
        expect(page.get_by_label("Separator")).to_contain_text("more than one fits")
        expect(start).to_be_disabled()
        page.get_by_label("Separator").select_option("semicolon")
        page.get_by_label("Role of Text").select_option("prompt")
        page.get_by_label("Role of Preis, netto").select_option("response")
        expect(start).to_be_enabled()

        upload(page, "russian.csv", "question,answer,Text\nПривет?,Да.,x\n", "cp1251")
        expect(page.get_by_label("Encoding")).to_have_value("")
        expect(page.get_by_label("Separator")).to_have_value("")
        expect(start).to_be_disabled()
        page.get_by_label("Encoding").select_option("cp1251")
        page.get_by_role("cell", name="Привет?").wait_for()
        expect(page.get_by_label("Role of question")).to_have_value("prompt")
        expect(page.get_by_label("Role of Text")).to_have_value("")

        upload(page, "bare.csv", "Is it open today?,Yes.,Go away.\nWhere is it?,Here.,Guess.\n")
        expect(page.get_by_label("First row")).to_contain_text("it looks like an example")
        page.get_by_label("First row").select_option("data")
        for number, role in enumerate(("prompt", "chosen", "rejected"), 1):
            page.get_by_label(f"Role of column_{number}").select_option(role)
        expect(page.get_by_role("cell", name="Is it open today?")).to_be_visible()
        expect(page.get_by_label("Objective")).to_have_value("dpo")


def test_the_preview_recovers_from_a_network_cut(tmp_path: Path, tiny_model_dir: Path) -> None:
    with open_form(tmp_path, tiny_model_dir) as page:
        page.route("**/views/new/plan", lambda route: None)
        page.route("**/preview", lambda route: route.abort())
        page.get_by_role("link", name="New run").click()
        upload(page, "a.csv", 'prompt,"Zeile\r\nzwei"\r\nHi,Hello\r\n')
        page.get_by_label("First row").select_option("header")
        expect(page.get_by_label("Upload a CSV")).to_be_enabled(timeout=60_000)
        page.get_by_label("Role of prompt").select_option("prompt")
        page.get_by_label("Role of Zeile").select_option("response")
        page.get_by_text("Can't reach the server").wait_for()
        page.unroute("**/preview")
        expect(page.locator(".tokens mark")).to_contain_text("Hello", timeout=120_000)
        expect(page.get_by_role("button", name="Start")).to_be_enabled()
