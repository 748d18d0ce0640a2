"""The chat page of `raylm serve`, with a folder of runs as adapters."""

import json
import shutil
from pathlib import Path

import pytest

from raylm.config.inference import SamplingConfig
from raylm.reports.pages.render import render
from tests.reports.pages.parsing import Page
from tests.serving.servers import KEY, MODEL, replica_process
from tests.support.vllm_programs import VllmPrograms
from tests.support.waiting import wait_until
from tests.ui.browser import open_page
from tests.ui.folders import write_run

SYSTEM = "A secret of the run."
HTML = "<img src=x onerror=alert(1)><b>bold</b>"


def test_the_form_only_accepts_valid_sampling_settings() -> None:
    inputs = [each for each in Page(render("reports/pages/chat.html.jinja")).find("input") if each["type"] == "number"]
    assert inputs
    for limit, unlimited in (("min", -(10**30)), ("max", 10**30)):
        SamplingConfig.model_validate({each["name"]: json.loads(each.get(limit, str(unlimited))) for each in inputs})


@pytest.mark.slow
def test_a_later_run_is_compared_with_its_base(
    vllm: VllmPrograms, served_model_dir: Path, two_versions: Path, tmp_path: Path
) -> None:
    runs = tmp_path / "runs"
    runs.mkdir()
    (tmp_path / "key").write_text(KEY)
    settings = [f"model={served_model_dir}", f"adapters={runs}", f"api_key_file={tmp_path / 'key'}"]
    settings += ["kv_cache_gib=0.1", "dtype=float32"]
    with replica_process(vllm, settings, tmp_path) as server:
        run = write_run(runs / "polite", [1.0], {"model.path": str(served_model_dir), "data.system": SYSTEM})
        shutil.copytree(two_versions / "v2", run / "adapter")
        wait_until(lambda: f"{MODEL}:polite" in server.get("/v1/models").text, "the run is listed")
        for path in ("/", "/v1/models", "/views/chat?run=polite", "/polite/config.yaml"):
            assert SYSTEM not in server.get(path).text

        with open_page() as page:
            page.goto(server.url)
            assert page.get_by_role("alert").inner_text() == "Enter a valid API key for this server."
            page.get_by_label("API key").fill(KEY)
            page.get_by_label("API key").press("Enter")
            page.get_by_label("Model").select_option(MODEL)
            page.get_by_label("System prompt").fill("Be brief.")
            page.get_by_role("button", name="Compare").click()
            assert page.get_by_label("Second model").input_value() == f"{MODEL}:polite"
            assert page.get_by_label("Second system prompt").input_value() == ""
            page.get_by_role("button", name="Sampling").click()
            page.get_by_label("Temperature").fill("0")
            page.get_by_label("Max tokens").fill("6")
            page.get_by_label("Message").fill(HTML)
            page.get_by_role("button", name="Send").click()

            base, tuned = page.locator(".chat-side").all()
            request = {"max_tokens": 6, "temperature": 0}
            prompt = [{"role": "user", "content": HTML}]
            sides = [(base, MODEL, [{"role": "system", "content": "Be brief."}, *prompt]), (tuned, "polite", prompt)]
            for side, model, messages in sides:
                side.locator(".chat-response[aria-busy=false]").wait_for()
                [expected] = server.client().chat.completions.create(model=model, messages=messages, **request).choices
                assert side.locator(".chat-prompt").text_content() == HTML
                assert side.locator(".chat-content").text_content() == expected.message.content
                assert side.get_by_text("Cut off").is_visible() == (expected.finish_reason == "length")
            assert page.locator(".chat-log :is(img, b)").count() == 0
