"""The generation stage with a fake engine: from rows to prompts, and from outputs to rows."""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from PIL import Image

import raylm
from raylm.cli import main
from raylm.config.generate import GenerateConfig
from raylm.data.detection.resolve import list_files
from raylm.data.files.readers import read_rows
from raylm.data.formats.images import load_message_images
from raylm.data.schema import IMAGE_MARK
from raylm.errors import DataError
from raylm.inference.backends.protocol import Request
from raylm.inference.backends.vllm_backend import VllmBackend
from raylm.inference.backends.vllm_loop import Submission
from raylm.inference.batches import split_into_batches
from raylm.inference.generate_stage import BatchGenerator
from raylm.models.tokenizer import load_tokenizer
from raylm.utils.seeds import derive_seed
from tests.data.support import iterate_rows
from tests.support.tiny_model import build_tokenizer

Lines = list[dict[str, Any]]
INFINITY = float("inf")
Y = build_tokenizer().convert_tokens_to_ids("y")


class Loop:
    """Replaces `EngineLoop`. Answers every prompt with the token `y`, and records seeds and images."""

    max_model_len = 128
    has_lost_worker = False

    def __init__(self, logprobs: dict[int, float] | None = None) -> None:
        self.seeds: list[int] = []
        self.images: list[tuple[int, int]] = []
        self._logprobs = logprobs

    def run(self, submissions: Mapping[int, Submission]) -> Iterator[tuple[int, Any]]:
        for key, submission in submissions.items():
            yield key, self._answer(submission)

    def _answer(self, submission: Submission) -> Any:
        from vllm.logprobs import Logprob
        from vllm.outputs import CompletionOutput, RequestOutput

        self.seeds.append(submission.params.seed)
        self.images += [image.size for image in submission.prompt.get("multi_modal_data", {}).get("image", ())]
        places = None
        if self._logprobs is not None:
            ranked = sorted(self._logprobs, key=lambda token: -self._logprobs[token])  # type: ignore[index]
            places = [
                {token: Logprob(self._logprobs[token], rank + 1, f"t{token}") for rank, token in enumerate(ranked)}
            ]
        one = CompletionOutput(0, "y", [Y], cumulative_logprob=None, logprobs=places, finish_reason="stop")
        return RequestOutput("0", None, submission.prompt["prompt_token_ids"], None, [one], finished=True)


def answered(folder: Path, files: dict[str, str], loop: Loop, tokenizer: Any, **settings: Any) -> Lines:
    """Returns the output lines for files, given as name and text. Checks that they are strict JSON."""
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    data = [{"path": str(folder / name)} for name in files]
    model = folder / "model"
    tokenizer.save_pretrained(model)
    (model / "config.json").write_text('{"model_type": "llama"}')
    config = GenerateConfig.model_validate({"model": str(model), "data": data, "max_tokens": 4, **settings})
    found = list_files(config.data)
    generator = BatchGenerator(VllmBackend(config, loop), config, found)  # type: ignore[arg-type]
    batches = [
        batch for number, file in enumerate(found) for batch in split_into_batches(read_rows(file.path), number, (), 4)
    ]
    text = json.dumps([row for batch in batches for row in generator.generate(batch)["rows"]], allow_nan=False)
    return list(json.loads(text))


def row(**columns: Any) -> str:
    return json.dumps({"question": "hello", **columns}) + "\n"


def test_thinking_that_the_prompt_opens_is_no_final_answer(tmp_path: Path, tokenizer: Any) -> None:
    template = "Q: {input_text} A: <think>\n"
    texts = {"a.jsonl": json.dumps({"turns": ["hello", "again"]}) + "\n"}
    (line,) = answered(tmp_path, texts, Loop(), tokenizer, template=template)
    assert (line["completion"], line["full_completion"], line["final_answer"]) == ("y", "<think>\ny", "")
    assert line["messages"][1] == {"role": "assistant", "content": ""}
    (line,) = answered(tmp_path, texts, Loop(), tokenizer, template=template, structured_outputs={"choice": ["y"]})
    assert not {"full_completion", "final_answer"} & line.keys()


def test_half_of_a_surrogate_pair_in_an_id_ends_no_batch(tmp_path: Path, tokenizer: Any) -> None:
    """JSON can contain one, UTF-8 cannot. The seed of the row is derived from the id."""
    loop = Loop()
    texts = {"a.jsonl": '{"id": "x\\ud83d", "question": "hello"}\n' + row(id="whole")}
    broken, whole = answered(tmp_path, texts, loop, tokenizer, temperature=1.0, seed=3)
    assert (broken["id"], broken["completion"]) == ("x\ud83d", "y")
    assert (whole["id"], whole["completion"]) == ("whole", "y")
    assert loop.seeds == [derive_seed(3, "x\ud83d#0#0"), derive_seed(3, "whole#0#0")]
    assert derive_seed(3, "x\ud83d") != derive_seed(3, "x\ud83e")


@pytest.mark.parametrize(
    ("template", "says"),
    [
        ("{{ messages[0]['content'] + 1 }}", "can only concatenate str"),
        ("{{ messages[0]['content'][99]['x'] }}", "has no element 99"),
        ("{{ 1 // (messages[0]['content'] | length - 5) }}", "ZeroDivisionError"),
        ("{{ raise_exception('only in pairs') }}", "only in pairs"),
    ],
)
def test_a_template_that_fails_on_a_row_fails_that_row(tmp_path: Path, template: str, says: str) -> None:
    tokenizer = build_tokenizer()
    tokenizer.chat_template = (
        "{% if messages[0]['content'] == 'hello' %}" + template + "{% else %}{{ messages[0]['content'] }}{% endif %}"
    )
    texts = {"a.jsonl": row() + row(question="who are you?")}
    failed, fine = answered(tmp_path, texts, Loop(), tokenizer)
    assert (failed["completion"], failed["error_kind"]) == (None, "template")
    assert says in failed["error"]
    assert "\n" not in failed["error"]
    assert (fine["completion"], fine["prompt_tokens"]) == ("y", len(tokenizer("who are you?")["input_ids"]))


def test_on_error_stop_ends_at_the_first_bad_row_and_can_resume(tmp_path: Path, tiny_model_dir: Path) -> None:
    (tmp_path / "a.jsonl").write_text(row() * 2 + "{broken\n" + row())
    output = tmp_path / "out.jsonl"
    config = {"model": str(tiny_model_dir), "data": str(tmp_path / "a.jsonl"), "output": str(output), "max_tokens": 1}
    with pytest.raises(DataError, match=r"a\.jsonl: line 3: .*not valid JSON"):
        raylm.generate({**config, "on_error": "stop", "batch_size": 1})
    assert not output.exists()
    result = raylm.generate({**config, "on_error": "keep"})
    assert (result.resumed, result.prompts, result.failed) == (2, 4, {"malformed": 1})


def test_the_summary_names_the_limit_that_cut_completions_off(tmp_path: Path, tiny_model_dir: Path) -> None:
    (tmp_path / "a.jsonl").write_text(row() * 3)
    given = {"model": str(tiny_model_dir), "data": str(tmp_path / "a.jsonl"), "max_model_len": 24}
    for max_tokens, setting in ((1, "max_tokens"), (23, "max_model_len")):
        result = raylm.generate({**given, "max_tokens": max_tokens, "output": str(tmp_path / "out.jsonl")})
        assert result.cut_off == {setting: 3}
        assert setting in str(result)


def test_replies_to_prompts_are_printed_and_leave_no_file(
    tmp_path: Path, tiny_model_dir: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    raylm.generate(tiny_model_dir, "hello", max_tokens=1, output="out.jsonl")
    expected = json.loads(Path("out.jsonl").read_text())["completion"]
    files = set(tmp_path.iterdir())
    assert main(["generate", str(tiny_model_dir), "hello", "--max-tokens", "1"]) == 0
    assert capsys.readouterr().out == f"{expected}\n"
    assert len(raylm.generate(tiny_model_dir, ["a", "b"], max_tokens=1).completions) == 2
    assert set(tmp_path.iterdir()) == files


def test_impossible_tokens_have_a_finite_log_probability(tmp_path: Path, tokenizer: Any) -> None:
    """JSON has no infinity. vLLM's server returns the same minimum."""
    loop = Loop({Y: -0.5, 41: -INFINITY})
    (line,) = answered(tmp_path, {"a.jsonl": row()}, loop, tokenizer, logprobs=2)
    top = [{"token": f"t{Y}", "logprob": -0.5}, {"token": "t41", "logprob": -9999.0}]
    assert line["logprobs"] == [{"token": f"t{Y}", "logprob": -0.5, "top": top}]
    (line,) = answered(tmp_path, {"a.jsonl": row()}, Loop({Y: -INFINITY}), tokenizer, logprobs=1)
    assert line["logprobs"][0]["logprob"] == -9999.0


def test_token_ids_are_returned_on_request(tmp_path: Path, tokenizer: Any) -> None:
    (line,) = answered(tmp_path, {"a.jsonl": row()}, Loop({Y: -0.5}), tokenizer, token_ids=True)
    assert line["token_ids"] == [Y]


def test_files_of_the_same_name_draw_apart_and_rows_with_ids_by_these(tmp_path: Path, tokenizer: Any) -> None:
    def seeds(files: dict[str, str]) -> list[int]:
        loop = Loop()
        answered(tmp_path, files, loop, tokenizer, temperature=1.0)
        return loop.seeds

    twice = seeds({"a/data.jsonl": row() * 2, "b/data.jsonl": row() * 2})
    assert len(set(twice)) == 4
    assert seeds({"a/data.jsonl": row() * 2}) == twice[:2]
    named = {"a/data.jsonl": row(id="x"), "b/data.jsonl": row(id="x")}
    assert len(set(seeds(named))) == 1


def test_rows_with_images(tmp_path: Path, vision_model_dir: Path) -> None:
    """The engine gets the images, and the output has them in OpenAI's format."""
    Image.new("RGB", (30, 20)).save(tmp_path / "a.png")
    parts = [{"type": "text", "text": "what?"}, {"type": "image_url", "image_url": {"url": str(tmp_path / "a.png")}}]
    rows = [
        {"messages": [{"role": "user", "content": "what?<image>"}], "images": [name]} for name in ("a.png", "b.png")
    ]
    loop = Loop()
    tokenizer = load_tokenizer(str(vision_model_dir))
    good, bad = answered(tmp_path, {"a.jsonl": "\n".join(map(json.dumps, rows))}, loop, tokenizer)
    assert loop.images == [(30, 20)]
    assert (good["completion_tokens"], good["messages"]) == (1, [{"role": "user", "content": parts}])
    assert "b.png cannot be read: there is no such file" in bad["error"]


def test_training_finds_the_images_of_an_output_in_another_folder(
    tmp_path: Path, vision_model_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("in").mkdir()
    Image.new("RGB", (30, 20)).save("in/a.png")
    tokenizer = load_tokenizer(str(vision_model_dir))
    (line,) = answered(Path(), {"in/a.jsonl": row(image="a.png")}, Loop(), tokenizer)
    Path("out").mkdir()
    monkeypatch.chdir("out")
    Path("b.jsonl").write_text(json.dumps(line))
    (read,) = iterate_rows([raylm.SourceConfig(path="b.jsonl")])
    assert read.row is not None
    assert [image.size for image in load_message_images(read.row.fields["messages"], read.file.path)] == [(30, 20)]


def test_a_template_for_text_does_not_drop_images(tmp_path: Path, tokenizer: Any) -> None:
    Image.new("RGB", (30, 20)).save(tmp_path / "a.png")
    (line,) = answered(tmp_path, {"a.jsonl": row(image="a.png")}, Loop(), tokenizer)
    assert line["error_kind"] == "template"


def test_images_are_not_all_loaded_at_once(tmp_path: Path, vision_model_dir: Path) -> None:
    """Requests that are loaded after the first answer see the replaced file."""
    image = tmp_path / "a.png"
    Image.new("RGB", (1, 1)).save(image)
    config = GenerateConfig(model=str(vision_model_dir), prompts=["hi"])
    request = Request([{"role": "user", "content": IMAGE_MARK, "images": [str(image)]}], config.sampling)
    loop = Loop()
    results = VllmBackend(config, loop).generate([request] * 70)  # type: ignore[arg-type]
    first = next(results)
    Image.new("RGB", (2, 2)).save(image)
    assert [index for index, _ in (first, *results)] == list(range(70))
    assert loop.images == [(1, 1)] * 64 + [(2, 2)] * 6
