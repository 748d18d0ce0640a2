"""The real SmolVLM, from an imagefolder to a verdict. It downloads 500 MB from the Hugging Face Hub."""

import itertools
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from PIL import Image, ImageDraw

from raylm.evaluation.comparison.statistics import MIN_ROWS
from tests.data.support import write_rows

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"


def write_shapes(folder: Path, margins: range) -> None:
    """Writes an imagefolder with one picture for each margin, in pixels. All rows have the same question."""
    folder.mkdir()
    kinds = itertools.cycle(itertools.product(("red", "green", "blue"), ("circle", "square")))
    rows = []
    for number, margin in enumerate(margins):
        color, shape = next(kinds)
        image = Image.new("RGB", (128, 128), "white")
        canvas = ImageDraw.Draw(image)
        draw = canvas.ellipse if shape == "circle" else canvas.rectangle
        draw((margin, margin, 128 - margin, 128 - margin), color)
        image.save(folder / f"{number}.png")
        rows.append({"file_name": f"{number}.png", "question": "What is this?", "answer": f"A {color} {shape}."})
    write_rows(folder / "metadata.jsonl", rows)


def run_raylm(folder: Path, *arguments: str) -> str:
    command = [str(Path(sys.executable).with_name("raylm")), *arguments]
    environment = {"HF_HUB_CACHE": f"{os.environ['USER_HF_HOME']}/hub", **os.environ, "HF_HUB_OFFLINE": "0"}
    process = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr[-4000:]
    return process.stdout


def test_training_on_an_imagefolder_improves_exact_match(tmp_path: Path) -> None:
    write_shapes(tmp_path / "seen", range(12, 24))
    write_shapes(tmp_path / "unseen", range(24, 24 + MIN_ROWS))
    settings = ["image_processor.do_image_splitting=false", "global_batch_size=1", "num_epochs=1", "eval_ratio=0"]
    run_raylm(tmp_path, "train", MODEL, "data=seen", "output=run", *settings)
    output = run_raylm(tmp_path, "evaluate", "run", "data=unseen", "metrics=[exact_match]", "max_tokens=8", "--json")
    (result,) = json.loads(output)["results"]
    assert (result["rows"], result["trained"]) == (MIN_ROWS, 0), "only the text and the file names were seen"
    assert result["verdict"] == "better", output  # takes six more right answers, and a blind model gets at most two
