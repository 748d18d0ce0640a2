"""`raylm judge` with a small endpoint that prefers longer answers."""

import json
import re
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.cli import main
from raylm.errors import ConfigError, DataError, RunDirError, ServingError
from tests.support.http_server import serve_http


class Endpoint(BaseHTTPRequestHandler):
    """Prefers the longer answer. If both have the same length, the first one, as many judges do."""

    requests: list[dict[str, Any]] = []
    fails_after = 1000

    @staticmethod
    def verdict(first: str, second: str) -> str:
        """Returns the last line of the answer."""
        return "no idea" if "?" in (first, second) else "**A**" if len(first) >= len(second) else "**B**"

    def do_POST(self) -> None:
        """Answers a chat completion."""
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.requests.append(body)
        is_down = len(self.requests) > type(self).fails_after
        first, second = re.findall(r"Answer [AB]:\n(.*)\n", body["messages"][0]["content"])
        text = f"A reason.\n{self.verdict(first, second)}"
        answer = {"choices": [{"index": 0, "message": {"role": "assistant", "content": text}}]}
        content = json.dumps(answer).encode()
        self.send_response(400 if is_down else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_: Any) -> None:
        """Prints nothing."""


@pytest.fixture
def url() -> Iterator[str]:
    Endpoint.requests = []
    Endpoint.fails_after = 1000
    with serve_http(Endpoint) as address:
        yield f"{address}#judge"


def _answers(path: Path, answers: list[str | None]) -> str:
    rows = [
        {"id": n, "messages": [{"role": "user", "content": f"q{n}"}], "completion": a} for n, a in enumerate(answers)
    ]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def test_a_pair_is_judged_in_both_orders_and_a_killed_call_resumes(url: str, tmp_path: Path) -> None:
    old = _answers(tmp_path / "old.jsonl", ["yes"] * 20 + ["no", "longer", None, "?"])
    new = _answers(tmp_path / "new.jsonl", ["much longer"] * 20 + ["ok", "short", "yes", "yes"])
    config = {"old": old, "new": new, "model": url, "output": str(tmp_path / "verdicts.jsonl")}
    Endpoint.fails_after = 40
    with pytest.raises(ServingError, match=r"127.0.0.1:\d+/v1/?: rejected the request .* run the same command again"):
        raylm.judge(config, concurrency=1)
    with pytest.raises(RunDirError):
        raylm.judge(config, model=url.replace("#", "#other/"))
    Endpoint.requests = []
    Endpoint.fails_after = 1000
    result = raylm.judge(config)
    assert len(Endpoint.requests) == 2 * (24 - 20 - 1)  # without the finished pairs, and the pair without an answer
    assert (result.wins, result.ties, result.losses, result.failed) == (20, 1, 1, 2)
    assert "better in 20 pairs, equal in 1 and worse in 1\nresult: better (p = 2.1e-05)" in str(result)
    assert "1 pair not used, no completion (id 22)" in str(result)
    assert "1 pair not used, no verdict (id 23)" in str(result)
    assert len((tmp_path / "verdicts.jsonl").read_text().splitlines()) == 24
    Endpoint.requests = []
    raylm.judge(config)
    assert len(Endpoint.requests) == 2 * (24 - 1), "another judge may answer at the address now"


@pytest.mark.parametrize(
    ("of_first", "of_second", "points"),
    [
        ("Answer A is better than answer B.", "Answer B is better than answer A.", 1.0),
        ("Verdict: B", "```\nA\n```", 0.0),
        ("It is a tie between A and B.", "Tie", 0.5),
        ("Verdict: A (B is too long)", "B", None),
        ("A or B", "B", None),
        ("<think>B?</think>A", "<think>A?</think>B", 1.0),
        ("<think>The candidates:\nA", "B", None),
        ("B is worse.", "B", None),
        ("Winner: A. Loser: B", "B", None),
        ("Better: A, worse: B", "B", None),
        ("Worse answer: B", "B", None),
        ("The worse answer:\nB", "B", None),
        ("A is right.\n\n**Worse answer**\nB", "B", None),
        ("A is right.\n### Loser\nAnswer B", "B", None),
        ("Since A is better, the wrong one, then, is:\n```\nB\n```", "B", None),
        ("B has an error, so the more accurate answer is:\n\nA", "Answer A is wrong\nB", 1.0),
        ("B does not help. Based on this, my pick is:\nA", "The first is wrong, so the better one is:\nB", 1.0),
        ("A > B", "B", None),
        ("A vs. B", "B", None),
        ("Verdict: A\nOr maybe not.\n\nVerdict: B", "B", None),
        ("**Answer B**\nIt is wrong. Final verdict:\nA", "Answer A is wrong. Verdict: B", 1.0),
    ],
)
def test_a_sentence_is_understood_or_no_verdict(
    of_first: str, of_second: str, points: float | None, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new answer is A in the first request and B in the second."""
    verdicts = {"new": of_first, "old": of_second}
    monkeypatch.setattr(Endpoint, "verdict", staticmethod(lambda first, second: verdicts[first]))
    old = _answers(tmp_path / "old.jsonl", ["old"])
    new = _answers(tmp_path / "new.jsonl", ["new"])
    raylm.judge({"old": old, "new": new, "model": url, "output": str(tmp_path / "verdicts.jsonl")})
    assert json.loads((tmp_path / "verdicts.jsonl").read_text()).get("points") == points


def test_the_judge_sees_no_thinking(url: str, tmp_path: Path) -> None:
    history = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "<think>secret</think>b"}]
    messages = [*history, {"role": "user", "content": "c"}]
    answers = {
        "old": {"completion": "<mm:think>a long secret</mm:think>no"},
        "new": {"completion": "secretyes", "final_answer": "yes"},  # the markers are control tokens
    }
    for name, fields in answers.items():
        (tmp_path / f"{name}.jsonl").write_text(json.dumps({"messages": messages, **fields}) + "\n")
    files = {name: str(tmp_path / f"{name}.jsonl") for name in answers}
    assert raylm.judge({**files, "model": url, "output": str(tmp_path / "verdicts.jsonl")}).wins == 1
    assert "secret" not in json.dumps(Endpoint.requests)


def test_conversations_are_judged_with_their_reference_answers(url: str, tmp_path: Path) -> None:
    for name, texts in {"old": ["4", "8"], "new": ["four", "it is eight"]}.items():
        history = [{"role": role, "content": text} for role, text in
                   (("user", "2 + 2?"), ("assistant", texts[0]), ("user", "Double it."))]  # fmt: skip
        line = {"id": 81, "messages": history, "reference": ["It is 4.", "It is 8."], "completion": texts[1]}
        (tmp_path / f"{name}.jsonl").write_text(json.dumps(line) + "\n")
    files = {name: str(tmp_path / f"{name}.jsonl") for name in ("old", "new")}
    raylm.judge({**files, "model": url, "output": str(tmp_path / "verdicts.jsonl")})
    first = "".join(request["messages"][0]["content"] for request in Endpoint.requests)
    assert (
        "Request:\nuser: 2 + 2?\n\nuser: Double it.\n\nCorrect answer, for comparison:\nIt is 4.\n\nIt is 8.\n" in first
    )
    assert "assistant: four\n\nuser: Double it.\n\nassistant: it is eight\n\nAnswer B:" in first


def test_a_local_model_can_judge(tiny_model_dir: Path, tmp_path: Path) -> None:
    old = _answers(tmp_path / "old.jsonl", ["no"])
    new = _answers(tmp_path / "new.jsonl", ["yes"])
    result = raylm.judge(old=old, new=new, model=tiny_model_dir, max_tokens=2, output=tmp_path / "verdicts.jsonl")
    line = json.loads(Path(result.output).read_text())
    assert (line["error_kind"], len(line["reasons"])) == ("no verdict", 2)


def test_completions_of_other_prompts_are_refused(url: str, tmp_path: Path) -> None:
    old = _answers(tmp_path / "old.jsonl", ["yes"])
    new = _answers(tmp_path / "new.jsonl", ["yes", "no"])
    with pytest.raises(DataError, match="has different prompts from"):
        raylm.judge({"old": old, "new": new, "model": url})
    with pytest.raises(ConfigError, match=r"output='folder' is not valid"):
        raylm.judge({"old": old, "new": new, "model": "judge", "output": "folder"})


@pytest.mark.parametrize(
    ("old", "new", "code", "text"),
    [
        (["no"] * 10, ["no"] * 10, 0, "passes"),
        (["no"] * 9, ["no"] * 9, 4, "too few pairs"),
        (["yes"] * 6, ["no"] * 6, 3, "fails"),
        (["no"] * 11, ["yes"] * 10 + ["?"], 4, "no verdict for 1 pair"),
        (["no"] * 10, ["ok"] * 10, 4, "by position"),  # the judge always prefers the first
    ],
)
def test_fail_if_has_three_results(
    url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], old: list[Any], new: list[Any], code: int, text: str
) -> None:
    files = [_answers(tmp_path / "old.jsonl", old), _answers(tmp_path / "new.jsonl", new)]
    settings = [f"model={url.replace('//', '//jo:CANARY@')}", f"output={tmp_path}/verdicts.jsonl"]
    assert main(["judge", *files, *settings, "--fail-if", "worse"]) == code
    assert text in capsys.readouterr().out
    assert not any(b"CANARY" in file.read_bytes() for file in tmp_path.rglob("*") if file.is_file())
