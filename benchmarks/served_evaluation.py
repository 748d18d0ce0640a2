"""Measures `raylm.evaluate` on a local server, relative to sending the same requests from a plain pool of 64 threads.

    python benchmarks/served_evaluation.py [--rounds 3] [--rows 256]

The server stands in for a GPU with room for every request: each answer takes 0.1 to 0.5 s, whatever the load. raylm's
time includes reading the rows, scoring them and writing the report. Both sides run once beforehand, to exclude imports.

The last line of stdout is one JSON object.
"""

import argparse
import json
import random
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import openai

sys.path.insert(0, str(Path(__file__).parents[1]))
import raylm
from benchmarks.rounds import NUM_ROUNDS, take_turns
from tests.inference.backends.scripted_server import Reply, answer, serve_script


def reply_slowly(request: str) -> Reply:
    """Answers after a delay that depends only on the question."""
    question = json.loads(request)["messages"][-1]["content"]
    time.sleep(random.Random(question).uniform(0.1, 0.5))
    return answer("4")


def time_raylm(url: str, questions: list[str]) -> float:
    """Returns the seconds for a whole evaluation."""
    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder, "test.jsonl")
        data.write_text("".join(json.dumps({"prompt": question, "response": "4"}) + "\n" for question in questions))
        started = time.perf_counter()
        result = raylm.evaluate(url, data=str(data), metrics="exact_match", output=f"{folder}/results")
        assert result.results[0].rows == len(questions)
        return time.perf_counter() - started


def time_pool(url: str, questions: list[str]) -> float:
    """Returns the seconds for the requests alone."""
    http_client = openai.DefaultHttpxClient(trust_env=False)
    with openai.OpenAI(base_url=url, api_key="none", http_client=http_client) as client, ThreadPoolExecutor(64) as pool:

        def ask(question: str) -> None:
            client.chat.completions.create(model="m", messages=[{"role": "user", "content": question}])

        started = time.perf_counter()
        list(pool.map(ask, questions))
        return time.perf_counter() - started


def main() -> None:
    """Lets the sides take turns, and prints their ratio."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--rows", type=int, default=256)
    options = parser.parse_args()
    questions = [f"Question {number}" for number in range(options.rows)]
    with serve_script() as server:
        server.reply = reply_slowly
        sides = {"raylm": partial(time_raylm, server.url, questions), "pool": partial(time_pool, server.url, questions)}
        take_turns(sides, 1)
        seconds = take_turns(sides, options.rounds)
    ratio = statistics.median(seconds["raylm"]) / statistics.median(seconds["pool"])
    print(json.dumps({"raylm / pool": round(ratio, 2), "rounds": {"seconds": seconds}}))


if __name__ == "__main__":
    main()
