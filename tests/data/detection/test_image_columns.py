"""People's image datasets work as they are, and text that only mentions images stays text."""

import base64
import csv
import json
import re
import shutil
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

from raylm.cli import main
from raylm.config.data import DataConfig, SourceConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.detection.image_columns import find_image_columns
from raylm.data.detection.resolve import list_files
from raylm.data.detection.rows import iterate_file
from raylm.data.formats.images import load_message_images
from raylm.data.inspection.convert import convert_dataset
from raylm.data.inspection.preview import check_dataset
from raylm.data.problems import RowProblem
from raylm.data.snapshots.object_rows import encode_object
from raylm.data.tokenization.raw_tables import read_files
from raylm.data.tokenization.row_tokenizer import RowTokenizer
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import DataError
from raylm.evaluation.questions.jobs import read_dataset_jobs
from raylm.training.resume.pins import HubPins
from raylm.ui.new_run.first_rows import read_upload_start
from tests.data.support import open_train

CAPTION = "A red square."
PATH = "images/0.png"
URL = "https://example.com/0.png"
QA = {"question": "What is this?", "answer": CAPTION}
TURNS = [{"from": "human", "value": "<image>\nWhat is this?"}, {"from": "gpt", "value": CAPTION}]
BYTES = "the file's bytes"
STRUCT = "the Hub's image object"
# The file, its row, and the settings if they're more than data=FILE.
LAYOUTS = [
    ("llava.json", {"id": "0", "image": PATH, "conversations": TURNS}, []),
    ("struct.parquet", {"image": STRUCT, **QA}, []),
    ("bytes.parquet", {"image": BYTES, **QA}, []),
    ("caption.parquet", {"image": STRUCT, "caption": CAPTION}, []),
    ("a.csv", {"image": PATH, "text": CAPTION}, []),
    ("a.csv", {"image": PATH, "caption": CAPTION}, []),
    ("a.csv", {"image_path": PATH, "text": CAPTION}, []),
    ("a.csv", {"image_path": PATH, "caption": CAPTION}, []),
    ("images/metadata.jsonl", {"file_name": "0.png", **QA}, ["data=images"]),
    ("images/metadata.jsonl", {"file_name": "0.png", "text": CAPTION}, ["data=images"]),
    ("images/metadata.jsonl", {"file_name": "0.png", "caption": CAPTION}, ["data=images"]),
    ("images/0.txt", {"text": CAPTION}, ["data=images"]),
    ("bare.json", {"image": "0.png", "conversations": TURNS}, ["data={path: bare.json, image_folder: images}"]),
    ("a.csv", {"Bild": PATH, "Question": "What?", "reply": CAPTION}, []),
    ("a.jsonl", {"img": {"path": PATH, "width": 32}, **QA}, []),
    ("a.csv", {"input": PATH, "output": CAPTION}, []),
    ("a.csv", {"reference": PATH, **QA}, []),
    ("a.csv", {"url": URL, "file_name": PATH, "caption": CAPTION, "width": 32}, []),
    ("a.parquet", {"png": BYTES, "name": "gone.png", "txt": CAPTION}, []),
    ("a.csv", {"file": PATH, "en": CAPTION, "de": "Ein Quadrat."}, ["data=a.csv", "columns.text=en"]),
]


@pytest.fixture(autouse=True)
def _work_next_to_an_image(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("images").mkdir()
    Image.new("RGB", (32, 32), "red").save(PATH)


def write(name: str, *rows: dict[str, Any]) -> None:
    if name.endswith(".parquet"):
        content = Path(PATH).read_bytes()
        cells = {BYTES: content, STRUCT: {"bytes": content, "path": "0.png"}}
        pq.write_table(pa.table({key: [cells.get(value, value)] for key, value in rows[0].items()}), name)
    elif name.endswith(".csv"):
        with open(name, "w") as file:
            csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])
    else:
        Path(name).write_text("\n".join(row["text"] if name.endswith(".txt") else json.dumps(row) for row in rows))


def train_on(model: Path, *settings: str) -> list[tuple[int, str]]:
    """Returns each row's number of images and trained text, after the checks that a run makes."""
    config = load_config(TrainConfig, None, [f"model={model}", "data.max_seq_len=2048", *settings])
    source = TokenizerSource(str(model), "model")
    check_dataset(open_train(config.data, source), config.objective)
    files = HubPins({}).open_dataset(config.data.train, "data.train", config).files
    tokenizer = source.load()
    row_tokenizer = RowTokenizer(files, config.data, source, tokenizer)
    results = []
    for raw in read_files(range(len(files)), files, config.data):
        for row in row_tokenizer.tokenize(raw).to_pylist():
            trained = [token for token, has_loss in zip(row["input_ids"], row["loss_mask"], strict=True) if has_loss]
            results.append((row["num_images"], tokenizer.decode(trained, skip_special_tokens=True).strip()))
    return results


def count_images(model: Path, *settings: str) -> list[int]:
    return [num_images for num_images, _ in train_on(model, *settings)]


@pytest.mark.parametrize(("name", "row", "settings"), LAYOUTS)
def test_layouts_train_with_their_images(
    name: str, row: dict[str, Any], settings: list[str], vision_model_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write(name, row)
    assert train_on(vision_model_dir, *(settings or [f"data={name}"])) == [(1, CAPTION)]
    assert "0.png" not in caplog.text


@pytest.mark.parametrize("name", ["metadata.csv", "metadata.jsonl", "metadata.parquet", "0.txt"])
def test_folders_keep_their_splits(name: str, vision_model_dir: Path) -> None:
    for split in ("train", "test"):
        shutil.copytree("images", f"set/{split}")
        write(f"set/{split}/{name}", {"file_name": "0.png", "text": split})
    assert train_on(vision_model_dir, "data=set") == [(1, "train")]
    assert train_on(vision_model_dir, "data={path: set, split: test}") == [(1, "test")]


@pytest.mark.parametrize(
    "rows",
    [
        [{"question": "Which file is red?", "answer": PATH}],
        [{"request": "Name a file for this logo.", "target": "logo.png"}],
        [{"instruction": "What type of file is this?", "input": "logo.png", "output": "An image."}],
        [{"ask": "Please tell me how to open logo.png", "reply": "Click it."}],
        [{"text": "logo.png"}],
        [{"path": path, "text": CAPTION} for path in (PATH, "a.py", "b.md")],
        [{**QA, "meta": {"path": "scan.png", "page": 3}}],
    ],
)
def test_text_that_mentions_images_stays_text(rows: list[dict[str, Any]], vision_model_dir: Path) -> None:
    write("a.jsonl", *rows)
    assert count_images(vision_model_dir, "data=a.jsonl") == [0] * len(rows)


@pytest.mark.parametrize("name", ["metadata.csv", "0.txt"])
def test_text_models_and_users_can_ignore_images(name: str, tiny_model_dir: Path, vision_model_dir: Path) -> None:
    write(f"images/{name}", {"file_name": "0.png", "text": CAPTION})
    assert count_images(tiny_model_dir, "data=images") == [0]
    assert count_images(vision_model_dir, "data=images", "columns.images=[]") == [0]
    assert count_images(vision_model_dir, "data={path: images, format: text}") == [0]


@pytest.mark.parametrize("column", [{"image_path": "a.jpg"}, {"img": "b/a.PNG"}, {"photos": ["a.jpg"]}])
def test_a_text_model_is_told_about_images(
    column: dict[str, Any], tiny_model_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write("qa.jsonl", {**QA, **column})
    with pytest.raises(DataError, match=r"columns\.images=\[\]"):
        train_on(tiny_model_dir, "data=qa.jsonl")
    with pytest.raises(DataError, match=r"columns\.images=\[\]"):
        read_dataset_jobs(EvaluateConfig(model=str(tiny_model_dir), data="qa.jsonl"), model=str(tiny_model_dir))
    write("a.jsonl", {"text": CAPTION, **column})
    assert count_images(tiny_model_dir, "data=a.jsonl") == [0]
    assert f"images in {next(iter(column))}" in caplog.text


@pytest.mark.parametrize("column", ["image", "images", "Image", "scan"])
def test_missing_images_stop_a_run(column: str, vision_model_dir: Path) -> None:
    write("a.csv", {column: "0.png", "text": CAPTION})
    with pytest.raises(DataError, match=r"(?s)a\.csv.*image_folder"):
        train_on(vision_model_dir, "data=a.csv")
    assert count_images(vision_model_dir, "data={path: a.csv, image_folder: images}") == [1]
    assert count_images(vision_model_dir, "data=a.csv", "columns.images=[]") == [0]


def test_text_files_are_captions_if_most_have_an_image(vision_model_dir: Path) -> None:
    for name in ("0", "1"):
        write(f"images/{name}.txt", {"text": CAPTION})
    with pytest.raises(DataError, match=r"1\.png"):
        train_on(vision_model_dir, "data=images")
    write("images/2.txt", {"text": CAPTION})
    assert count_images(vision_model_dir, "data=images") == [0, 0, 0]


def test_the_user_chooses_among_image_columns(vision_model_dir: Path) -> None:
    write("a.jsonl", {"before": PATH, "after": PATH, **QA}, QA)
    with pytest.raises(DataError, match=r"columns\.images=before,after"):
        train_on(vision_model_dir, "data=a.jsonl")
    assert count_images(vision_model_dir, "data=a.jsonl", "columns.images=before,after") == [2, 0]


def test_links_without_an_extension_need_a_telling_name() -> None:
    rows = [{"url": URL, "page": "https://example.com/7", "photo_url": "https://example.com/8", "text": CAPTION}]
    assert find_image_columns(rows, "/a.csv") == ["url", "photo_url"]


def test_evaluation_uploads_and_objects_find_the_images(vision_model_dir: Path, tmp_path: Path) -> None:
    row = {"photo": PATH, "caption": CAPTION}
    write("a.csv", row)
    (job,) = read_dataset_jobs(EvaluateConfig(model=str(vision_model_dir), data="a.csv"), model=str(vision_model_dir))
    assert job.files[0].columns == {"images": ("photo",)}
    assert read_upload_start(tmp_path / "a.csv").is_automatic
    (line,) = encode_object([row], {}, str(tmp_path))
    assert json.loads(line) == {**row, "photo": str(tmp_path / PATH)}


@pytest.mark.parametrize("row", [{"text": CAPTION}, QA, {"ask": "What is this?", "reply": CAPTION}])
def test_the_user_decides_about_links_in_complete_rows(
    row: dict[str, str], tiny_model_dir: Path, vision_model_dir: Path
) -> None:
    write("a.jsonl", {**row, "avatar": URL})
    with pytest.raises(DataError, match=r"(?s)columns\.images=avatar.*columns\.images=\[\]"):
        train_on(vision_model_dir, "data=a.jsonl")
    assert count_images(vision_model_dir, "data=a.jsonl", "columns.images=[]") == [0]
    assert count_images(tiny_model_dir, "data=a.jsonl") == [0]
    assert main(["data", "convert", "a.jsonl", "out.jsonl"]) == 0
    assert CAPTION in Path("out.jsonl").read_text()


@pytest.mark.parametrize("row", [{"caption": CAPTION}, {"conversations": TURNS}])
def test_rows_that_need_their_links_get_them(row: dict[str, Any]) -> None:
    write("a.jsonl", {**row, "url": URL})
    (file,) = list_files([SourceConfig(path="a.jsonl")], accepts_images=lambda: True)
    assert file.columns == {"images": ("url",)}


def test_a_second_image_column_is_not_dropped(vision_model_dir: Path) -> None:
    write("a.jsonl", {"image": PATH, "image_2": PATH, **QA})
    with pytest.raises(DataError, match=r"columns\.images=image,image_2"):
        train_on(vision_model_dir, "data=a.jsonl")
    assert count_images(vision_model_dir, "data=a.jsonl", "columns.images=image,image_2") == [2]


def test_convert_drops_local_images_only_on_request() -> None:
    write("images/metadata.jsonl", {"file_name": "0.png", "text": CAPTION})
    assert main(["data", "convert", "images", "out.jsonl"]) == 2
    assert main(["data", "convert", "{path: images, columns: {images: []}}", "out.jsonl"]) == 0
    assert json.loads(Path("out.jsonl").read_text()) == {"text": CAPTION}


def _count_loaded_images(path: Path, rows: list[dict[str, Any]], *settings: str, is_vision: bool = True) -> int:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    config = load_config(TrainConfig, None, ["model=m", f"data={path}", *settings])
    (file,) = list_files(config.data.train, accepts_images=lambda: is_vision)
    count = 0
    for file_row in iterate_file(file, {}):
        assert file_row.row, file_row.problem
        count += len(load_message_images(file_row.row.fields["messages"], file.path))
    return count


@pytest.mark.parametrize("name", ["image_id", "cocoImageID", "Photo file name", "image_base64", "image_path"])
def test_a_column_named_like_images_stops_a_vision_model_with_advice_that_works(tmp_path: Path, name: str) -> None:
    Image.new("RGB", (8, 8)).save(tmp_path / "a.png")
    encoded = base64.b64encode((tmp_path / "a.png").read_bytes()).decode()
    value, corrected = (encoded, f"data:image/png;base64,{encoded}") if name == "image_base64" else ("a", "a.png")
    start = [{**QA, name: None}] * 200 if name == "image_path" else []
    rows = [*start, {**QA, name: value}]
    path = tmp_path / "a.jsonl"
    with pytest.raises(DataError, match=f"a.jsonl: .*{name}") as error:
        _count_loaded_images(path, rows)
    use, ignore = re.findall(r"'(columns\.images=.*?)'", str(error.value))
    assert _count_loaded_images(path, [*start, {**QA, name: corrected}], use) == 1
    with pytest.raises(RowProblem, match="extension"):
        _count_loaded_images(path, rows, use)
    assert _count_loaded_images(path, rows, ignore) == 0
    assert _count_loaded_images(path, rows, is_vision=False) == 0
    assert convert_dataset(DataConfig(train=[SourceConfig(path=str(path))]), tmp_path / "b.jsonl") == len(rows)


def test_an_image_id_does_not_stop_a_server_whose_model_is_unknown(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text(json.dumps({**QA, "image_id": 7}))
    sources = [SourceConfig(path=str(tmp_path / "a.jsonl"))]
    assert list_files(sources, accepts_images=lambda: True, expects_images=False)[0].columns == {}


def test_near_misses_and_real_images_do_not_stop_a_vision_model(tmp_path: Path) -> None:
    Image.new("RGB", (8, 8)).save(tmp_path / "a.png")
    path = tmp_path / "a.jsonl"
    names = ["image_width", "imagination", "preimage", "has_image", "num_images", "image_text", f"img_{1:040}.jpg"]
    assert _count_loaded_images(path, [{**QA, "use_image": True}]) == 0
    assert _count_loaded_images(path, [{**QA, **dict.fromkeys(names, 1)}]) == 0
    assert _count_loaded_images(path, [{**QA, "image_id": 7}], "columns.answer=image_id") == 0
    parts = [{"type": "image_url", "image_url": {"url": "a.png"}}]
    messages = [{"role": "user", "content": parts}, {"role": "assistant", "content": CAPTION}]
    for row in ({**QA, "file": "a.png"}, {"messages": messages}, {"messages": json.dumps(messages)}):
        assert _count_loaded_images(path, [{**row, "image_id": 7}]) == 1
    late = [{**QA, "image_id": 7, "image": image} for image in [None] * 200 + ["a.png"]]
    assert _count_loaded_images(path, late) == 1
