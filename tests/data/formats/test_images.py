"""Images in dataset rows: their positions, their tokens, and the problems for which a row is rejected."""

import base64
import io
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from examples.vision.tiny import draw_question, write_data
from raylm.config.data import DataConfig
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import list_files
from raylm.data.formats.images import inspect_image, load_image
from raylm.data.formats.parse import parse_row
from raylm.data.inspection.convert import convert_dataset
from raylm.data.inspection.preview import preview_rows
from raylm.data.problems import RowProblem
from raylm.data.schema import IMAGE_MARK
from raylm.data.tokenization.raw_tables import read_files
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import DataError
from tests.data.support import open_train

ASKED = f"{IMAGE_MARK}what?"
PARTS = [{"type": "image"}, {"type": "text", "text": "what?"}]
OPENAI = [{"type": "image_url", "image_url": {"url": "a.png"}}, {"type": "text", "text": "what?"}]


def _user(content: Any) -> dict[str, Any]:
    return {"role": "user", "content": content}


ANSWER = {"role": "assistant", "content": "red"}


@pytest.mark.parametrize(
    "row",
    [
        {"messages": [_user("<image>what?"), ANSWER], "images": ["a.png"]},  # LLaMA-Factory
        {
            "conversations": [{"from": "human", "value": "<image>what?"}, {"from": "gpt", "value": "red"}],
            "image": "a.png",
        },
        {"messages": [_user(OPENAI), ANSWER]},
        {"messages": [_user(PARTS), ANSWER], "images": ["a.png"]},  # TRL
        {"prompt": [_user(PARTS)], "completion": [ANSWER], "images": [{"path": "a.png"}]},
        {"messages": [_user([{"type": "image", "image": "a.png"}, PARTS[1]]), ANSWER]},  # Qwen
        {"messages": [_user("what?"), ANSWER], "images": '["a.png"]'},  # without positions, in a CSV file
        {"instruction": "<image>what?", "output": "red", "images": ["a.png"]},
    ],
    ids=lambda row: "-".join(row),
)
def test_formats_with_images(row: dict[str, Any]) -> None:
    parsed = parse_row(row, "auto", {}, {})
    assert parsed.kind == "image_text"
    assert parsed.value["messages"] == [{**_user(ASKED), "images": ["a.png"]}, ANSWER]


@pytest.mark.parametrize(
    ("row", "problem"),
    [
        (
            {"messages": [_user("<image><image>?"), ANSWER], "images": ["a.png"]},
            "has 2 positions for images, but 1",
        ),
        ({"messages": [_user("<image>?"), ANSWER], "images": []}, "has 1 position for images, but 0 images"),
        ({"messages": [_user(PARTS), ANSWER]}, "has 1 position for images, but 0 images"),
        ({"messages": [_user("?"), ANSWER], "images": [3]}, "neither a path nor a URL"),
        ({"prompt": "a", "completion": "b", "label": True, "images": ["a.png"]}, "supported only in conversations and"),
        ({"prompt": [_user("?")], "chosen": [{**ANSWER, "content": OPENAI}], "rejected": "b"}, "only in conversations"),
        (
            {"type": "text2text", "input": "a", "output": "b", "images": ["a.png"]},
            "supported only in conversations and",
        ),
    ],
)
def test_rows_whose_images_have_no_place(row: dict[str, Any], problem: str) -> None:
    with pytest.raises(RowProblem, match=problem):
        parse_row(row, "auto", {}, {})


def _table(model: Path, data: Path, **options: Any) -> list[dict[str, Any]]:
    section = DataConfig.model_validate({"train": str(data), "max_seq_len": 256, **options})
    files = list_files(section.train)
    rows = FileDataset(tuple(files), section, model=TokenizerSource(str(model), "m")).row_tokenizer
    return [row for raw in read_files([0], files, section) for row in rows.tokenize(raw).to_pylist()]


@pytest.mark.parametrize("is_split", [False, True])
def test_tokens_are_those_of_the_processor(vision_model_dir: Path, tmp_path: Path, is_split: bool) -> None:
    """Also if a large image becomes several tiles."""
    from transformers import AutoProcessor

    processor = AutoProcessor.from_pretrained(vision_model_dir)
    processor.image_processor.do_image_splitting = is_split
    processor.image_processor.size = {"longest_edge": 96 if is_split else 32}
    processor.save_pretrained(tmp_path / "model")
    data = write_data(tmp_path, 12)
    rows = _table(tmp_path / "model", data, max_seq_len=4096, loss_on="all")
    for line, row in zip(data.read_text().splitlines(), rows, strict=True):
        asked = json.loads(line)
        (question, answer) = (message["content"] for message in asked["messages"])
        names = asked["images"]
        parts = [*[{"type": "image"}] * len(names), {"type": "text", "text": question.replace("<image>", "")}]
        chat = [_user(parts), {"role": "assistant", "content": [{"type": "text", "text": answer}]}]
        images = [Image.open(tmp_path / name) for name in names]
        text = processor.apply_chat_template(chat, tokenize=False)
        assert row["input_ids"] == list(processor(text=[text], images=[images])["input_ids"][0])
        ids = np.array(row["input_ids"])
        mask = np.array(row["loss_mask"])
        assert not mask[ids == processor.image_token_id].any()  # even with loss on everything else
        assert mask[ids != processor.image_token_id].sum() > 10


def test_unusable_images_are_named(vision_model_dir: Path, tiny_model_dir: Path, tmp_path: Path) -> None:
    picture = Image.effect_noise((200, 100), 90).convert("RGB")
    for name in ("good.png", "cut.png", "cut.jpg"):
        picture.save(tmp_path / name)
    for name in ("cut.png", "cut.jpg"):
        (tmp_path / name).write_bytes((tmp_path / name).read_bytes()[:3000])
    picture.save(tmp_path / "moves.gif", save_all=True, append_images=[picture.rotate(90)])
    Image.new("1", (12_000, 10_000)).save(tmp_path / "huge.png")
    (tmp_path / "page.png").write_text("<html>not found</html>")
    problems = {
        "good.png": None,
        "absent.png": "cannot be read: there is no such file",
        "cut.png": "cannot be decoded: ",
        "cut.jpg": "cannot be decoded: ",
        "moves.gif": "is animated",
        "huge.png": "has 12000 x 10000 pixels",
        "page.png": "is not an image in a supported format",
        "data:image/png;base64,@": "is not valid base64",
    }
    data = tmp_path / "rows.jsonl"
    rows = [{"messages": [_user("<image>what?"), ANSWER], "images": [name]} for name in problems]
    data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    found = _table(vision_model_dir, data)
    for row, (name, problem) in zip(found, problems.items(), strict=True):
        if problem is None:
            assert row["problem"] == ""
            assert row["images"][0].endswith(str(tmp_path / name))
        else:
            assert problem in row["problem"], row["problem"]
            assert name[:20] in row["problem"]
            assert not row["input_ids"]
    assert "the model accepts only text" in _table(tiny_model_dir, data)[0]["problem"]


def test_the_mark_of_an_image_that_is_missing_is_refused(
    vision_model_dir: Path, tiny_model_dir: Path, tmp_path: Path
) -> None:
    """Models without images read it as text."""
    more = {"id": 7, "image_id": 3, "image_path": "a.png"}
    rows = [
        {"messages": [_user("<image>what?"), ANSWER], **more},
        {"prompt": "<image>what?", "chosen": "red", "rejected": "blue", **more},
        {"prompt": "<image>", "completion": "red", **more},
        {"messages": [_user("what?"), ANSWER]},
    ]
    data = tmp_path / "rows.jsonl"
    data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    problem = (
        "contains <image>, but has no images. If they're in another column, set `columns.images=NAME`. "
        "Unused columns: id, image_id, image_path."
    )
    assert [row["problem"] for row in _table(vision_model_dir, data)] == [problem, problem, problem, ""]
    assert [row["problem"] for row in _table(tiny_model_dir, data)] == [""] * 4


def test_images_in_a_column(vision_model_dir: Path, tmp_path: Path) -> None:
    """Parquet files of the hub contain the images themselves."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    Image.new("RGB", (50, 50)).save(tmp_path / "a.png")
    image = {"bytes": (tmp_path / "a.png").read_bytes(), "path": "a.png"}
    rows = [{"messages": [_user("what?"), ANSWER], "images": [image]}]
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "rows.parquet")
    (row,) = _table(vision_model_dir, tmp_path / "rows.parquet")
    assert row["problem"] == ""
    assert load_image(row["images"][0]).size == (50, 50)


def test_preferences_have_the_images_of_their_prompt(vision_model_dir: Path, tmp_path: Path) -> None:
    """Once for each completion."""
    Image.new("RGB", (50, 50)).save(tmp_path / "a.png")
    data = tmp_path / "rows.jsonl"
    data.write_text(json.dumps({"prompt": "<image>what?", "chosen": "red", "rejected": "blue", "images": ["a.png"]}))
    (row,) = _table(vision_model_dir, data)
    assert row["problem"] == ""
    assert (row["kind"], row["num_images"], len(set(row["images"]))) == ("pairs", 2, 1)
    with pytest.raises(DataError, match="is a row of kind preference, which cannot be converted yet"):
        convert_dataset(DataConfig(train=(str(data),)), tmp_path / "out.jsonl")


def test_sequences_are_never_cut_inside_an_image(vision_model_dir: Path, tmp_path: Path) -> None:
    Image.new("RGB", (50, 50)).save(tmp_path / "a.png")
    turns = [_user("<image>what?"), {**ANSWER, "content": "red " * 20}, _user("<image>and this?"), ANSWER]
    data = tmp_path / "rows.jsonl"
    data.write_text(json.dumps({"messages": turns, "images": ["a.png"] * 2}))
    (whole,) = _table(vision_model_dir, data)
    assert len(whole["images"]) == 2
    (last,) = _table(vision_model_dir, data, max_seq_len=60, truncation="keep_end")
    assert (len(last["images"]), last["input_ids"]) == (1, whole["input_ids"][-last["length"] :])
    (first,) = _table(vision_model_dir, data, max_seq_len=60, truncation="keep_start")
    assert first["reason"] == "too_long"


def test_a_preview_counts_the_tokens_of_images(vision_model_dir: Path, tmp_path: Path) -> None:
    data = write_data(tmp_path, 3)
    rows = list(preview_rows(open_train(DataConfig(train=(str(data),)), vision_model_dir), count=3))
    for line, row in zip(data.read_text().splitlines(), rows, strict=True):
        text = "".join(text for _, text, _ in row.tokens)
        assert text.count("[4 x <image>]") == len(json.loads(line)["images"])


def test_an_image_is_loaded_as_servers_load_it(tmp_path: Path) -> None:
    """Upright, and with white in place of transparent pixels."""
    rotated = Image.new("RGB", (30, 20), "red")
    exif = rotated.getexif()
    exif[0x0112] = 6
    rotated.save(tmp_path / "a.jpg", exif=exif)
    size, address = inspect_image(str(tmp_path / "a.jpg"))
    assert size == (20, 30) == load_image(address).size
    buffer = io.BytesIO()
    Image.new("RGBA", (4, 4), (255, 0, 0, 0)).save(buffer, "PNG")
    _, address = inspect_image(f"data:image/png;base64,{base64.b64encode(buffer.getvalue()).decode()}")
    assert load_image(address).getpixel((0, 0)) == (255, 255, 255)


def test_a_changed_image_is_an_error(tmp_path: Path) -> None:
    path = tmp_path / "a.png"
    Image.new("RGB", (4, 4)).save(path)
    _, address = inspect_image(str(path))
    Image.new("RGB", (4, 4), "red").save(path)
    with pytest.raises(RowProblem, match=r"a\.png has changed since the run started"):
        load_image(address)


def test_the_example_asks_three_kinds_of_questions() -> None:
    import random

    rng = random.Random(0)
    assert len({draw_question(rng)[1] for _ in range(20)}) == 3
