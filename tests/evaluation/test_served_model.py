"""`raylm evaluate` with models behind a server with OpenAI's API, and with a reward function."""

import json
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.cli import main
from raylm.errors import ConfigError, DataError, ServingError
from tests.support.http_server import serve_http

SCORE = "def short(prompts, completions, limit):\n    return [float(len(c) <= n) for c, n in zip(completions, limit)]\n"


class Server(BaseHTTPRequestHandler):
    """Has two models: `echo` repeats the question, and `shout` repeats it three times."""

    requests: list[dict[str, Any]] = []
    models = ["echo", "shout"]
    owner = "anyone"
    message: dict[str, Any] = {}
    """Replaces keys of the answer."""
    finish_reason = "stop"

    def do_GET(self) -> None:
        """Lists the models."""
        self._send(
            {
                "object": "list",
                "data": [{"id": name, "object": "model", "owned_by": self.owner} for name in self.models],
            }
        )

    def do_POST(self) -> None:
        """Answers a chat completion."""
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.requests.append({**body, "key": self.headers["Authorization"]})
        text = body["messages"][-1]["content"] * (3 if body["model"] == "shout" else 1)
        message = {"role": "assistant", "content": text, **self.message}
        for stop in body.get("stop", ()):
            message["content"] = message["content"].partition(stop)[0]
        self._send({"choices": [{"index": 0, "message": message, "finish_reason": self.finish_reason}]})

    def _send(self, value: Any) -> None:
        content = json.dumps(value).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_: Any) -> None:
        """Prints nothing."""


@pytest.fixture
def url(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setattr(Server, "requests", [])
    with serve_http(Server) as address:
        yield f"{address}/v1"


@pytest.fixture
def settings(tmp_path: Path) -> dict[str, Any]:
    """Twenty questions with a column that the reward function reads."""
    rows = [{"prompt": f"question {n}", "completion": "yes", "limit": 20 if n else 5} for n in range(20)]
    (tmp_path / "rows.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    (tmp_path / "score.py").write_text(SCORE)
    data = str(tmp_path / "rows.jsonl")
    rewards = f"{tmp_path}/score.py:short"
    return {"data": data, "rewards": rewards, "output": str(tmp_path / "evals")}


def test_a_function_scores_the_completions_of_two_models(
    url: str,
    settings: dict[str, Any],
    ray_cluster: Any,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("MY_KEY", "secret-key")
    overrides = [f"{key}={value}" for key, value in settings.items()]
    arguments = ["evaluate", f"{url}#shout", "--against", f"{url}#echo", "api_key_env=MY_KEY", "system=Be brief."]
    assert main([*arguments, *overrides]) == 0
    text = capsys.readouterr().out
    assert "worse (p < 0.001)" in text
    assert "question 1question 1question 1" in text, "the answers are side by side"
    assert len(Server.requests) == 2 * (1 + 20), "a trial request and the rows"
    assert Server.requests[0]["key"] == "Bearer secret-key"
    assert Server.requests[0]["messages"][0] == {"role": "system", "content": "Be brief."}
    result = raylm.evaluate({"model": f"{url}#shout", "against": f"{url}#echo", "system": "Be brief.", **settings})
    assert len(Server.requests) == 4 * (1 + 20), "another model may answer at the address now"
    (one,) = result.results
    assert {name: score.value for name, score in one.scores.items()} == {"echo": 0.95, "shout": 0.0}
    grades = [text.grades for row in result.answers["rows"].rows for text in row.texts[-2:]]
    assert grades == [["reward 0"], ["reward 1"]] * 19 + [["reward 0"], ["reward 0"]]
    assert "secret-key" not in Path(result.report).read_text()
    assert main([*arguments, *overrides, "--fail-if", "worse"]) == 3


FLAKY = """
import pathlib

def short(completions):
    number, is_down = int(completions[0].split()[1]), pathlib.Path(__file__).with_name("down").exists()
    if is_down and number == 1:
        raise ConnectionError
    return [None if number == 0 else float("nan") if is_down and number < 4 else 1.0]

def constant(completions):
    return [None if completions[0] == "question 0" else 0.5]
"""


@pytest.mark.slow
def test_a_failed_reward_is_not_a_result(url: str, settings: dict[str, Any], ray_cluster: Any, tmp_path: Path) -> None:
    """Neither if all calls fail, nor if some do. The second function must not hide it."""
    functions = tmp_path / "score.py"
    settings |= {"model": f"{url}#echo", "rewards": [f"{functions}:short", f"{functions}:constant"]}
    functions.write_text(FLAKY.replace("[1]", "[2]"))
    with pytest.raises(ConfigError, match=r"no completion has a reward\. .*IndexError"):
        raylm.evaluate(settings)
    functions.write_text(FLAKY)
    (tmp_path / "down").touch()
    result, *sources = raylm.evaluate(settings, resume=True).results
    assert result.notes == {"echo": {"without a reward": 1, "with a failed reward": 3}}
    assert result.scores["echo"].value < 1.5, "a failed reward stands as a low one"
    assert [source.metric for source in sources] == ["rewards/short", "rewards/constant"]
    (tmp_path / "down").unlink()
    result, *_ = raylm.evaluate(settings).results
    assert (result.rows, result.notes) == (19, {"echo": {"without a reward": 1}})


@pytest.mark.parametrize(
    ("argument", "reason"),
    [("completion_ids", "a server returns no token ids"), ("trainer_state", "it exists only during training")],
)
def test_arguments_that_an_evaluation_lacks_are_refused(
    url: str, settings: dict[str, Any], tmp_path: Path, argument: str, reason: str
) -> None:
    (tmp_path / "score.py").write_text(SCORE.replace("limit):", f"{argument}):"))
    with pytest.raises(ConfigError, match=f"requires the argument {argument}, but it is not passed: {reason}"):
        raylm.evaluate({"model": f"{url}#echo", **settings})


@pytest.mark.parametrize(
    ("owner", "message", "full_completion"),
    [
        ("anyone", {"content": "4", "reasoning_content": "5?"}, "<think>\n5?\n</think>\n\n4"),
        ("vllm", {"content": "5?</think>4"}, "<think>\n5?</think>4"),
        ("vllm", {"content": "[THINK]5?[/THINK]4"}, "[THINK]5?[/THINK]4"),
    ],
)
def test_the_thinking_in_a_response_is_split_from_the_answer(
    owner: str, message: dict[str, str], full_completion: str, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Server, "owner", owner)
    monkeypatch.setattr(Server, "message", message)
    row = raylm.evaluate(sums(url, tmp_path)).rows_dataframe.iloc[0]
    assert (row.answer, row.text) == ("4", full_completion)
    assert ("skip_special_tokens" in Server.requests[0]) == (owner == "vllm")


def test_thinking_that_was_cut_off_stays_open(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Server, "message", {"content": None, "reasoning": "5, or"})
    monkeypatch.setattr(Server, "finish_reason", "length")
    (tmp_path / "rows.jsonl").write_text('{"question": "2 + 3?", "answer": "5"}')
    result = raylm.evaluate(f"{url}#echo", data=tmp_path / "rows.jsonl", metrics="chrf", output=tmp_path)
    row = result.rows_dataframe.iloc[0]
    assert (row.text, row.answer) == ("<think>\n5, or", None)


def sums(url: str, folder: Path, **task: Any) -> dict[str, Any]:
    """Returns the settings for a task with one question, whose answer is 4."""
    (folder / "sums.jsonl").write_text('{"q": "2 + 2?", "a": "4"}\n')
    task |= {"data": f"{folder}/sums.jsonl", "prompt": "{{ q }}", "answer": "a", "pattern": r"\d", "chat": True}
    (folder / "sums.yaml").write_text(json.dumps({"tasks": {"sums": task}}))
    return {"model": f"{url}#echo", "tasks": f"{folder}/sums.yaml", "output": f"{folder}/evals"}


@pytest.mark.parametrize("thinking", ["<think>5?\n\nQ: or 3?</think>\n\n", ""])
def test_stop_strings_end_the_answer_and_not_the_thinking(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, thinking: str
) -> None:
    monkeypatch.setattr(Server, "message", {"content": f"{thinking}4 Q: 1\n\n7"})
    monkeypatch.setattr(Server, "finish_reason", "length")
    line = raylm.evaluate(sums(url, tmp_path, stop=["\n\n", " Q:"])).rows_dataframe.iloc[0]
    assert (line["text"], line["correct"]) == (f"{thinking}4", True)


@pytest.mark.parametrize("overrides", [{}, {"request_options": {"temperature": 1}}])
def test_the_results_of_a_server_are_those_of_the_model_that_it_has_now(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, overrides: dict[str, Any]
) -> None:
    config = sums(url, tmp_path)
    monkeypatch.setattr(Server, "message", {"content": "4"})
    assert raylm.evaluate(config).results[0].scores["echo"].value == 1
    monkeypatch.setattr(Server, "message", {"content": "5"})
    assert raylm.evaluate(config, overrides).results[0].scores["echo"].value == 0


def test_mistakes_about_a_server_are_explained(url: str, settings: dict[str, Any], tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"has 2 models: echo, shout\. Add a name: http://.*/v1#NAME"):
        raylm.evaluate({"model": url, **settings})
    with pytest.raises(ServingError, match=r"127\.0\.0\.1:1/v1: is not responding"):
        raylm.evaluate({"model": "http://127.0.0.1:1/v1", **settings})
    with pytest.raises(ConfigError, match=r"is not a vLLM server, .* or set rewards"):
        raylm.evaluate({"model": f"{url}#echo", "data": settings["data"], "metrics": "loss"})
    (tmp_path / "score.py").write_text(SCORE.replace("limit):", "missing):"))
    with pytest.raises(ConfigError, match="requires the argument missing, but the dataset has no such column"):
        raylm.evaluate({"model": f"{url}#echo", **settings})


def test_a_pattern_that_never_matches_is_an_error(url: str, settings: dict[str, Any], tmp_path: Path) -> None:
    task = {"data": settings["data"], "prompt": "{{ prompt }}", "answer": "completion", "chat": True, "max_tokens": 8}
    file = tmp_path / "tasks.yaml"
    file.write_text(json.dumps({"tasks": {"mine": {**task, "pattern": "nothing like this"}}}))
    with pytest.raises(DataError, match=r"^task mine:"):
        raylm.evaluate({"model": f"{url}#echo", "tasks": str(file), "output": settings["output"], "max_rows": 2})


@pytest.mark.parametrize(
    ("is_same_server", "variables", "keys"),
    [
        (False, {}, ("none", "none")),
        (False, {"api_key_env": "MINE"}, ("mine", "none")),
        (False, {"against_api_key_env": "OPENAI_API_KEY"}, ("none", "openai_api_key")),
        (True, {"api_key_env": "MINE"}, ("mine", "mine")),
        (True, {"api_key_env": "MINE", "against_api_key_env": "THEIRS"}, ("mine", "theirs")),
    ],
)
def test_each_model_gets_its_own_key(
    is_same_server: bool,
    variables: dict[str, str],
    keys: tuple[str, str],
    url: str,
    settings: dict[str, Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("VLLM_API_KEY", raising=False)
    for name in ("MINE", "THEIRS", "OPENAI_API_KEY", "OPENAI_ADMIN_KEY"):
        monkeypatch.setenv(name, name.lower())
    Path(settings["data"]).write_text('{"prompt": "question", "response": "yes"}')
    other = url if is_same_server else url.replace("/v1", "/other/v1")
    models = {"model": f"{url}#shout", "against": f"{other}#echo"}
    raylm.evaluate(settings | models | variables | {"rewards": [], "metrics": "exact_match"})
    sent = {(request["model"], request["key"].removeprefix("Bearer ")) for request in Server.requests}
    assert sent == set(zip(("shout", "echo"), keys, strict=True))
