"""Generated answers to questions that differ only in their images."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from PIL import Image

import raylm
from raylm.config.evaluation import EvaluateConfig
from raylm.data.formats.images import as_data_url
from raylm.errors import DataError, ModelError
from raylm.evaluation.questions.jobs import read_dataset_jobs
from tests.data.support import write_rows
from tests.inference.backends.scripted_server import Reply, Script, answer, error, listing, serve_script

COLORS = ("red", "blue")
QUESTION = "What color is this?"


@pytest.fixture
def settings(tmp_path: Path) -> dict[str, Any]:
    rows = []
    for number, color in enumerate(COLORS):
        Image.new("RGB", (32, 32), color).save(tmp_path / f"{number}.png")
        rows.append({"image": f"{number}.png", "question": QUESTION, "answer": color})
    return {"data": str(write_rows(tmp_path / "rows.jsonl", rows)), "output": str(tmp_path / "evals"), "max_tokens": 8}


@pytest.fixture
def script(settings: dict[str, Any], tmp_path: Path) -> Iterator[Script]:
    """A server where `new` and `judge` look at the image, `old` guesses, and `text` refuses it."""
    colors = {as_data_url(str(tmp_path / f"{number}.png")): color for number, color in enumerate(COLORS)}

    def reply(text: str) -> Reply:
        body = json.loads(text)
        content = body["messages"][-1]["content"]
        if isinstance(content, str) or body["model"] == "old":
            return answer("green")
        if body["model"] == "text":
            return error(400, "Not a multimodal model.")
        color = colors[content[0]["image_url"]["url"]]
        if body["model"] == "judge":
            return answer("A" if f"Answer A:\n{color}" in content[1]["text"] else "B")
        return answer(color)

    with serve_script() as script:
        script.models = listing("old", "new", "judge", "text")
        script.reply = reply
        yield script


@pytest.mark.parametrize(
    "backend", ["transformers", pytest.param("vllm", marks=[pytest.mark.slow, pytest.mark.needs_vllm])]
)
def test_answers_are_the_same_as_in_a_chat(
    settings: dict[str, Any], vision_model_dir: Path, tmp_path: Path, backend: str
) -> None:
    options: dict[str, Any] = {"max_tokens": 8, "temperature": 0, "dtype": "float32"}
    expected = [
        raylm.chat(vision_model_dir, QUESTION, images=tmp_path / name, **options) for name in ("0.png", "1.png")
    ]
    result = raylm.evaluate({**settings, **options, "model": vision_model_dir, "metrics": "chrf", "backend": backend})
    assert expected[0] != expected[1]
    assert list(result.rows_dataframe["text"].str.lstrip()) == expected


def test_a_replaced_image_is_another_question(settings: dict[str, Any], vision_model_dir: Path, tmp_path: Path) -> None:
    settings |= {"model": vision_model_dir, "metrics": "exact_match"}
    before = raylm.evaluate(settings)
    Image.new("RGB", (32, 32), "blue").save(tmp_path / "0.png")
    after = raylm.evaluate(settings)
    assert [result.rows_dataframe["text"].nunique() for result in (before, after)] == [2, 1]
    with pytest.raises(DataError, match="task rows-answers"):
        raylm.compare(*before.folders.values(), *after.folders.values())


def test_servers_and_the_judge_see_each_rows_image(settings: dict[str, Any], script: Script) -> None:
    settings |= {"model": f"{script.url}#new", "against": f"{script.url}#old", "judge": f"{script.url}#judge"}
    result = raylm.evaluate({**settings, "metrics": ["exact_match", "win_rate"]})
    assert {each.metric: each.gained for each in result.results} == {"exact_match": [0, 1], "win_rate": [0, 1]}
    shown = {row.question for answers in result.answers.values() for row in answers.rows}
    assert shown == {f"user: [image 0.png] {QUESTION}", f"user: [image 1.png] {QUESTION}"}


@pytest.mark.parametrize("role", ["model", "against", "judge"])
@pytest.mark.parametrize("is_served", [True, False])
def test_a_text_model_is_refused_before_any_work(
    settings: dict[str, Any], script: Script, tiny_model_dir: Path, role: str, is_served: bool
) -> None:
    settings |= {"model": f"{script.url}#new", "against": f"{script.url}#old", "judge": f"{script.url}#judge"}
    settings[role] = f"{script.url}#text" if is_served else str(tiny_model_dir)
    with pytest.raises(ModelError, match=r"rows\.jsonl"):
        raylm.evaluate(settings)
    assert not Path(settings["output"]).exists()


def test_a_missing_image_is_found_with_its_row(settings: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "1.png").unlink()
    with pytest.raises(DataError, match=r"line 2.*1\.png"):
        read_dataset_jobs(EvaluateConfig(model="m", metrics="chrf", **settings))


def test_only_reward_functions_take_images(settings: dict[str, Any]) -> None:
    (job,) = read_dataset_jobs(EvaluateConfig(model="m", rewards="score.py:one", **settings))
    arguments = json.loads(job.rows[0].row)
    assert arguments["prompt"] == f"<image>{QUESTION}"
    assert "0.png" in str(arguments["columns"])
    with pytest.raises(DataError, match="line 1"):
        read_dataset_jobs(EvaluateConfig(model="m", rewards="org/reward-model", **settings))
