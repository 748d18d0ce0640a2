"""Every kind of export on a server, with or without a gateway, through everything that uses a server. A new kind of
export adds its row to MODELS, and its name to a layout.

All models are trained here, each to give other completions, so a server with a wrong one fails. This file has a cluster
of its own, so that it runs in parallel with the files that share one.
"""

import json
import os
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import patch

import httpx
import pytest
import torch
import yaml
from openai import OpenAI
from PIL import Image
from transformers import AutoModelForCausalLM

import raylm
from examples.vision.tiny import COLORS
from raylm.cluster.connection import connect_to_ray
from raylm.data.formats.images import as_data_url
from raylm.engines.vllm_engine import cpu_lacks
from tests.serving.servers import KEY, PLAIN
from tests.support import in_process
from tests.support.ports import free_port
from tests.support.quantized import write_quantized
from tests.support.settings import PLAIN_FULL
from tests.support.small_updates import compute_log_probs
from tests.support.tiny_model import build_thinking_model
from tests.support.vllm_programs import ALL_INSTRUCTIONS

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

COMPLETIONS = {
    "full": {"who are you?": "the answer is yes.", "hello": "hello world"},
    "lora": {"who are you?": "you are the world", "hello": "yes, hello."},
    "vision": {"who are you?": "the box", "hello": "the second picture"},
}
"""Run -> prompt -> the completion that it trains."""
REASONING = {"lora": "who is"}
"""Run -> the reasoning in its rows. `full` has none, so it turns thinking off, and its adapter turns it back on."""
QUANTIZED = ("int8", "int4", "fp8")
PICTURES = ("red", "blue")
ABOUT_PICTURE = "What color is this?"


@dataclass(frozen=True)
class Model:
    """A model to serve.

    Attributes:
        run: A key of COMPLETIONS.
        folder: The files that a server must match.
        settings: The server's settings. FOLDER stands for the folder with all runs.
        adapter: The part of its name after the colon.
    """

    run: str
    folder: str
    settings: dict[str, Any] = field(default_factory=dict)
    adapter: str | None = None


MODELS = {
    "adapter": Model("lora", "lora/adapter", {"model": "FOLDER/full", "adapter": "FOLDER/lora/adapter"}, "lora"),
    "int8": Model("full", "int8"),
    "int4": Model("full", "int4", {"dtype": "bfloat16"}),
    "fp8": Model("full", "fp8"),
    "images": Model("vision", "vision"),
}


@dataclass(frozen=True)
class Layout:
    """The keys of MODELS that one server has."""

    route: str
    names: tuple[str, ...]


NEEDS_AVX512 = pytest.mark.skipif(cpu_lacks("avx512f"), reason="run on a CPU with AVX-512 for INT4 and FP8")
LAYOUTS = {
    Layout("direct", ("adapter",)): [],
    Layout("gateway", ("int8", "images")): [],
    Layout("gateway", ("int4", "fp8")): [NEEDS_AVX512],
}


def train(folder: Path, run: str, model: Path, rows: list[dict[str, Any]], **settings: Any) -> None:
    """Trains the completions of a run, and further rows."""
    rows = [*rows, *({"prompt": prompt, "completion": text} for prompt, text in COMPLETIONS[run].items())]
    chats = [
        {
            "messages": [
                {"role": "user", "content": row["prompt"]},
                {"role": "assistant", "content": row["completion"], "reasoning": REASONING.get(run)},
            ],
            "images": row.get("images"),
        }
        for row in rows
    ]
    data = folder / f"{run}.jsonl"
    data.write_text("".join(json.dumps(chat) + "\n" for chat in chats * 4))
    config = {
        **PLAIN_FULL,
        "model.path": str(model),
        "data": {"train": str(data), "max_seq_len": 128},
        "run.output": str(folder / run),
        "training": {"max_steps": 60, "global_batch_size": 8, "precision": "fp32", **settings},
        "optimizer.learning_rate": 5e-3,
        "metrics.report_to": [],
    }
    in_process.train(config)


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory, vision_model_dir: Path) -> Iterator[Path]:
    """The folder with all runs and quantized models. The base is stored in bf16, as published models are."""
    folder = tmp_path_factory.mktemp("combinations")
    base = build_thinking_model(folder / "base", hidden_size=128, intermediate_size=256)
    AutoModelForCausalLM.from_pretrained(base, dtype=torch.bfloat16).save_pretrained(folder / "base")
    pictures = []
    for color in PICTURES:
        Image.new("RGB", (32, 32), COLORS[color]).save(folder / f"{color}.png")
        pictures.append({"prompt": f"<image>{ABOUT_PICTURE}", "completion": color, "images": [f"{color}.png"]})
    (folder / "key").write_text(KEY)
    with patch.dict(os.environ, ALL_INSTRUCTIONS), connect_to_ray(None, num_cpus=8):
        train(folder, "full", base, [])
        train(folder, "lora", folder / "full/export", [], method="lora")
        train(folder, "vision", vision_model_dir, pictures, vision_tower=True)
        for kind in QUANTIZED:
            write_quantized(folder / "full/export", folder / kind, kind)
        yield folder


def configure(runs: Path, layout: Layout) -> dict[str, Any]:
    """Returns the configuration of a server."""
    entries = [
        {"model": f"FOLDER/{MODELS[name].folder}", "name": name, **MODELS[name].settings} for name in layout.names
    ]
    config = {"models": entries, "gateway": "always"} if layout.route == "gateway" else entries[0]
    defaults = {"port": free_port(), "api_key_file": "FOLDER/key", "kv_cache_gib": 0.1, "dtype": "float32"}
    return json.loads(json.dumps(defaults | config).replace("FOLDER", str(runs)))


class Servers:
    """Keeps the server of the last cell running, because the next cell often needs the same."""

    def __init__(self, runs: Path) -> None:
        self._runs = runs
        self._stack = ExitStack()
        self._urls: dict[Layout, str] = {}

    def start(self, layout: Layout) -> str:
        """Returns the URL of a server."""
        if layout not in self._urls:
            self.stop()
            self._urls[layout] = self._stack.enter_context(raylm.serve(configure(self._runs, layout))).url
        return self._urls[layout]

    def stop(self) -> None:
        self._urls.clear()
        self._stack.close()


@pytest.fixture(scope="module")
def servers(runs: Path) -> Iterator[Servers]:
    started = Servers(runs)
    yield started
    started.stop()


@dataclass(frozen=True)
class Cell:
    """A model on a running server. name: a key of MODELS. output: an empty folder."""

    name: str
    url: str
    runs: Path
    output: Path

    @property
    def model(self) -> Model:
        return MODELS[self.name]

    @property
    def served_name(self) -> str:
        return f"{self.name}:{self.model.adapter}" if self.model.adapter else self.name

    @property
    def address(self) -> str:
        return f"{self.url}/v1#{self.served_name}"

    def client(self) -> OpenAI:
        return OpenAI(base_url=f"{self.url}/v1", api_key=KEY, max_retries=0, http_client=httpx.Client(**PLAIN))

    def chat(self, prompt: str, picture: str | None = None, **options: Any) -> Any:
        content: Any = prompt
        if picture:
            image = {"type": "image_url", "image_url": {"url": as_data_url(str(self.runs / f"{picture}.png"))}}
            content = [image, {"type": "text", "text": prompt}]
        options = {"model": self.served_name, "temperature": 0, "max_tokens": 16, "timeout": 120, **options}
        messages: list[Any] = [{"role": "user", "content": content}]
        return self.client().chat.completions.create(messages=messages, **options)


def check_serve(cell: Cell) -> None:
    """The server gives the trained completions and reasoning, streamed or not. So does an adapter's base model."""
    runs = {cell.name: "full", cell.served_name: cell.model.run}
    for name, run in runs.items():
        for prompt, completion in COMPLETIONS[run].items():
            message = cell.chat(prompt, model=name).choices[0].message
            deltas = [chunk.choices[0].delta for chunk in cell.chat(prompt, model=name, stream=True)]
            for parts in ([message], deltas):
                assert "".join(part.content or "" for part in parts) == completion
                assert "".join(getattr(part, "reasoning", None) or "" for part in parts) == REASONING.get(run, "")
    for color in PICTURES if cell.name == "images" else ():
        assert cell.chat(ABOUT_PICTURE, color).choices[0].message.content == color


def check_structure(cell: Cell) -> None:
    """A reasoning parser delays a constraint only while a chat is thinking."""
    body = {"structured_outputs": {"choice": ["red"]}}
    completion = cell.client().completions.create(model=cell.served_name, prompt="hello", extra_body=body)
    assert completion.choices[0].text == "red"
    message = cell.chat("hello", extra_body=body).choices[0].message
    assert (getattr(message, "reasoning", None), message.content) == (REASONING.get(cell.model.run), "red")


def check_chat(cell: Cell) -> None:
    """A reply that's empty because it ends during the thinking comes with a warning."""
    for max_tokens, warns in ((16, False), (2, cell.model.run in REASONING)):
        with patch("raylm.inference.chat.logger.warning") as warning:
            reply = raylm.chat(cell.address, "hello", temperature=0, max_tokens=max_tokens)
        assert warning.called == (not reply) == warns


def check_outputs(cell: Cell) -> None:
    """The server's log-probabilities match Transformers' on the export, and not on the previous or next run's."""
    ids = list(range(20, 60))
    response = cell.client().completions.create(model=cell.served_name, prompt=ids, max_tokens=1, echo=True, logprobs=0)
    served = torch.tensor(response.choices[0].logprobs.token_logprobs[1 : len(ids)])
    own = cell.name if cell.name in QUANTIZED else f"{cell.model.run}/export"
    near_miss = "full/export" if cell.model.adapter else "lora/export"
    errors = [(served - compute_log_probs(cell.runs / folder, ids)).abs().mean() for folder in (own, near_miss)]
    assert errors[0] < 0.1 < errors[1]


def check_evaluate(cell: Cell) -> None:
    """The model solves the task of its own run, and no other."""
    tasks = {}
    for run, completions in COMPLETIONS.items():
        data = cell.output / f"{run}.jsonl"
        rows = [{"question": prompt, "solution": completion} for prompt, completion in completions.items()]
        data.write_text("".join(json.dumps(row) + "\n" for row in rows))
        tasks[run] = {"data": str(data), "prompt": "{{ question }}", "answer": "solution", "chat": True}
    (cell.output / "tasks.yaml").write_text(yaml.safe_dump({"tasks": tasks}))
    config = {"model": cell.address, "tasks": str(cell.output / "tasks.yaml"), "output": str(cell.output / "evals")}
    config |= {"max_tokens": 16, "request_options": {"temperature": 0}}
    accuracies = {
        result.task: score.value for result in raylm.evaluate(config).results for score in result.scores.values()
    }
    assert accuracies == {run: float(run == cell.model.run) for run in COMPLETIONS}


CHECKS = {
    "serve": check_serve,
    "structure": check_structure,
    "chat": check_chat,
    "outputs": check_outputs,
    "evaluate": check_evaluate,
}


def list_cells() -> Iterator[Any]:
    for layout, marks in LAYOUTS.items():
        for name in layout.names:
            for operation in CHECKS:
                yield pytest.param(layout, name, operation, marks=marks, id=f"{layout.route}-{name}-{operation}")


def test_every_model_has_a_layout() -> None:
    assert {name for layout in LAYOUTS for name in layout.names} == MODELS.keys()


@pytest.mark.slow
@pytest.mark.parametrize(("layout", "name", "operation"), list(list_cells()))
def test_cell(
    layout: Layout,
    name: str,
    operation: str,
    runs: Path,
    servers: Servers,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("VLLM_API_KEY", KEY)
    CHECKS[operation](Cell(name, servers.start(layout), runs, tmp_path))
