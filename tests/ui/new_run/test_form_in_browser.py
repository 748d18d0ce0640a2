"""The form in Chromium. No plan is computed: tests/e2e/test_web_page.py does that."""

from pathlib import Path

import pytest
from playwright.sync_api import Route, expect

import raylm
from tests.data.support import write_rows
from tests.support.ports import free_port
from tests.ui.api import make_chats, open_api
from tests.ui.browser import open_page
from tests.ui.folders import write_job

pytestmark = pytest.mark.slow

TABLE = "title,body,reply\nLate,Where is it?,On its way.\n"


def test_a_clone_repeats_the_request_until_the_form_changes(tmp_path: Path) -> None:
    with open_api(tmp_path) as api:
        file_id = api.upload(TABLE, "train.csv")
    request = {
        "model": "org/base",
        "training_file": file_id,
        "columns": {"prompt": ["reply", "title"], "response": "body"},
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
        page.goto(ui.login_url)
        page.get_by_role("link", name="mine").click()
        with page.expect_request("**/preview") as sent:
            page.get_by_role("link", name="Clone run").click()
        assert sent.value.post_data_json == request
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
    assert changed["training_file"] == file_id != changed["validation_file"]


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
        assert page.get_by_label("Upload a CSV").input_value().endswith("chats.jsonl")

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
