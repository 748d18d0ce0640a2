"""The generation stage with a real engine in a separate process, which all tests of this file share."""

import json
from collections.abc import Iterator
from functools import partial
from multiprocessing.connection import Listener
from pathlib import Path
from typing import Any

import pytest

from raylm.config.generate import GenerateConfig
from raylm.data.detection.resolve import list_files
from raylm.data.files.readers import read_rows
from raylm.data.tokenization.prompt_encoder import PromptEncoder
from raylm.engines.vllm_engine import make_engine_environment
from raylm.errors import ConfigError, RaylmError
from raylm.inference.backends.vllm_loop import EngineLoop
from raylm.inference.batches import PROMPTS, split_into_batches
from tests.support.vllm_programs import VllmPrograms

MAX_MODEL_LEN = 128


class CountingLoop(EngineLoop):
    """Counts the engine's steps, and sums the running requests over them."""

    steps = 0
    scheduled = 0

    def _step(self) -> None:
        self.steps += 1
        self.scheduled += len(self._running)
        super()._step()


class Holder:
    """An engine, and a stage for each configuration."""

    def __init__(self, folder: str) -> None:
        from raylm.engines.vllm_engine import load_engine

        # Random weights would write white space for ever, which JSON allows.
        options = {"structured_outputs_config": {"backend": "xgrammar", "disable_any_whitespace": True}}
        load = partial(
            load_engine, folder, dtype="float32", max_model_len=MAX_MODEL_LEN, seed=0, use_gpu=False, options=options
        )
        self._loop = CountingLoop(lambda: load().llm_engine)

    def generate_batches(self, config: GenerateConfig, batch_size: int, done: list[tuple[int, int]]) -> Any:
        """Generates several batches at the same time. Returns them and the mean number of requests per engine step, or
        a RaylmError."""
        from concurrent.futures import ThreadPoolExecutor

        from raylm.inference.backends.vllm_backend import VllmBackend
        from raylm.inference.generate_stage import BatchGenerator

        files = list_files(config.data)
        generator = BatchGenerator(VllmBackend(config, self._loop), config, files)
        batches = [
            batch
            for number, file in enumerate(files)
            for batch in split_into_batches(read_rows(file.path), number, done, batch_size)
        ]
        assert PROMPTS not in range(len(files))
        steps = self._loop.steps
        scheduled = self._loop.scheduled
        with ThreadPoolExecutor(8) as pool:
            try:
                found = list(pool.map(generator.generate, batches))
            except RaylmError as error:
                return error
        return found, (self._loop.scheduled - scheduled) / max(1, self._loop.steps - steps)


PROGRAM = """
import sys
from multiprocessing.connection import Client
from tests.inference.test_generate_stage_engine import Holder

holder = Holder(sys.argv[2])
with Client(sys.argv[1]) as test:
    while (request := test.recv()) is not None:
        test.send(holder.generate_batches(*request))
"""


@pytest.fixture(scope="module")
def holder(vllm: VllmPrograms, asked_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """The connection to a process with a Holder."""
    folder = tmp_path_factory.mktemp("holder")
    variables = make_engine_environment(1.0, {}, use_gpu=False)
    with (
        Listener(family="AF_UNIX") as listener,
        vllm.running(PROGRAM, folder, [str(listener.address), str(asked_model_dir)], variables),
        listener.accept() as connection,
    ):
        yield connection
        connection.send(None)


@pytest.fixture
def generate(holder: Any, asked_model_dir: Path, tmp_path: Path) -> Any:
    """Generates completions for rows. Returns the output lines. `generate.batches` has the counts."""

    def run(rows: list[Any], *, batch_size: int = 4, done: Any = (), **settings: Any) -> list[dict[str, Any]]:
        path = tmp_path / "rows.jsonl"
        path.write_text("".join(row if isinstance(row, str) else json.dumps(row) + "\n" for row in rows))
        source = {"path": str(path), **settings.pop("source", {})}
        config = GenerateConfig.model_validate(
            {"model": str(asked_model_dir), "data": [source], "max_tokens": 6, **settings}
        )
        holder.send((config, batch_size, list(done)))
        found = holder.recv()
        if isinstance(found, RaylmError):
            raise found
        batches, run.mean_batch = found  # type: ignore[attr-defined]
        run.batches = batches  # type: ignore[attr-defined]
        return [row for batch in batches for row in batch["rows"]]

    return run


def user(text: str) -> dict[str, Any]:
    return {"messages": [{"role": "user", "content": text}]}


def test_every_row_gets_a_line_and_a_fault_its_reason(generate: Any, tokenizer: Any) -> None:
    rows = [
        {"id": "own", **user("hello")},
        "{not json\n",
        user("why " * 200),
        {"id": 3, "messages": [{"role": "bot", "content": "a"}]},
        user("who are you?"),
        '{"text": "\\ud800"}\n',
        {"question": "yes"},
    ]
    lines = generate(rows)
    path = lines[1]["file"]
    assert [line["id"] for line in lines] == ["own", f"{path}:1", f"{path}:2", 3, f"{path}:4", f"{path}:5", f"{path}:6"]
    assert [line["row"] for line in lines] == list(range(7))
    assert [line.get("error_kind") for line in lines] == [
        None, "malformed", "too_long", "malformed", None, "malformed", None,
    ]  # fmt: skip
    assert "not valid JSON" in lines[1]["error"]
    assert f"leaves no room for a completion: max_model_len={MAX_MODEL_LEN}" in lines[2]["error"]
    assert "role 'bot'" in lines[3]["error"]
    assert all(line["completion"] is None for line in lines if "error" in line)
    for line in (lines[0], lines[4], lines[6]):
        prompt = PromptEncoder(tokenizer, "tiny").encode_conversation({"messages": line["messages"]})
        assert line["prompt_tokens"] == len(prompt)
        assert 0 < line["completion_tokens"] <= 6
        assert line["finish_reason"] in ("stop", "length")
    totals = {
        name: sum(batch[name] for batch in generate.batches) for name in ("completions", "tokens", "prompt_tokens")
    }
    assert totals == {
        "completions": 3,
        "tokens": sum(line.get("completion_tokens", 0) for line in lines),
        "prompt_tokens": sum(line.get("prompt_tokens", 0) for line in lines),
    }
    assert [batch["num_rows"] for batch in generate.batches] == [-1, -1, 7]


def test_several_completions_are_drawn_from_the_rows_own_seed(generate: Any) -> None:
    rows = [{"id": f"r{number}", **user(f"question {number % 3}")} for number in range(8)]
    options = {"n": 2, "temperature": 1.0, "seed": 5, "stop": ["zz"], "top_k": 50, "min_p": 0.01, "logprobs": 2}
    lines = generate(rows, **options)
    assert all(len(line["completions"]) == 2 and "completion" not in line for line in lines)
    texts = [tuple(one["completion"] for one in line["completions"]) for line in lines]
    assert all(first != second for first, second in texts)
    assert len(set(texts)) == len(texts), "the same question draws anew in each row"
    alone = generate(rows, batch_size=1, done=[(0, 5), (6, 8)], **options)
    assert [line["id"] for line in alone] == ["r5"]
    assert alone[0]["completions"] == lines[5]["completions"], "whatever runs beside it"
    assert generate(rows, **{**options, "seed": 6})[0]["completions"] != lines[0]["completions"]
    one = lines[0]["completions"][0]
    assert len(one["logprobs"]) == one["completion_tokens"]
    for place in one["logprobs"]:
        assert place["logprob"] <= 0
        assert [likely["logprob"] for likely in place["top"]] == sorted(
            (likely["logprob"] for likely in place["top"]), reverse=True
        )
        assert len(place["top"]) == 2


def test_each_turn_of_the_assistant_is_made_with_the_history_made_so_far(generate: Any) -> None:
    chat = [
        {"role": "user", "content": "hello"},
        {"role": "assistant", "content": "GOLD"},
        {"role": "tool", "content": "42"},
        {"role": "assistant", "content": "GOLD"},
        {"role": "user", "content": "who are you?"},
    ]
    (line,) = generate([{"messages": chat}], turns="all", system="be short")
    assert [message["role"] for message in line["messages"]] == [
        "system", "user", "assistant", "tool", "assistant", "user",
    ]  # fmt: skip
    assert not any(message["content"] == "GOLD" for message in line["messages"])
    assert len(line["turns"]) == 3
    assert line["completion"] == line["turns"][2]["completion"]
    made = [line["messages"][2]["content"], line["messages"][4]["content"], line["completion"]]
    for length, text in zip((2, 4, 6), made, strict=True):
        (alone,) = generate([{"messages": line["messages"][:length]}])
        assert alone["completion"] == text, "each turn is what the same history gets by itself"


def test_the_turns_of_mt_bench_are_generated_in_order(generate: Any) -> None:
    (line,) = generate([{"question_id": 81, "turns": ["hello", "again"], "reference": ["a", "b"]}])
    assert [message["content"] for message in line["messages"][::2]] == ["hello", "again"]
    (alone,) = generate([user("hello")])
    assert (line["messages"][1]["content"], line["reference"]) == (alone["completion"], ["a", "b"])


def test_structured_outputs_apply_to_every_completion_and_faulty_ones_stop_at_once(generate: Any) -> None:
    lines = generate([user("hello"), user("yes")], structured_outputs={"regex": "(yes|no){2}"}, temperature=1.0)
    assert all(line["completion"] in ("yesyes", "yesno", "noyes", "nono") for line in lines)
    schema = {
        "type": "object",
        "properties": {"a": {"enum": ["x", "y"]}},
        "required": ["a"],
        "additionalProperties": False,
    }
    (line,) = generate([user("hello")], structured_outputs={"json": schema}, max_tokens=60)
    assert json.loads(line["completion"])["a"] in ("x", "y")
    with pytest.raises(ConfigError, match="structured_outputs: vLLM rejected it"):
        generate([user("hello")], structured_outputs={"regex": "(unclosed"})


def test_plain_text_and_other_templates(generate: Any, tokenizer: Any) -> None:
    (plain,) = generate([{"text": "hello world"}], template="none")
    assert plain["prompt"] == "hello world"
    assert plain["prompt_tokens"] == len(tokenizer("hello world")["input_ids"])
    (chat, refused) = generate(
        [{"q": "hello"}, {"q": "yes", "r": 1}], source={"columns": {"question": "q"}}, template="### {input_text}:"
    )
    assert chat["prompt_tokens"] == len(tokenizer("### hello:")["input_ids"])
    assert refused["messages"][0]["content"] == "yes"


def test_batches_share_the_engines_steps(generate: Any) -> None:
    """With eight batches of two rows, a step of the engine has more rows than a batch."""
    generate([user(f"question {number}") for number in range(64)], batch_size=2, max_tokens=24)
    assert generate.mean_batch > 6
