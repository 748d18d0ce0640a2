"""Freezes what a commit stores: `python -m tests.stored.write_examples COMMIT tests/stored/examples/NAME.tar.xz`.

Run it once for each release that changes the format, and never replace an archive. The commit's own code writes small
runs, a sweep, evaluations, generated answers and a web UI job. After they're copied, it continues the unfinished ones,
and expected.json records the results. This file runs under that commit too, so it only uses names that it had.
It needs openpyxl.
"""

import contextlib
import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from decimal import Decimal
from pathlib import Path

HOME = Path("/tmp/raylm-example")
STOP = """import raylm


class AfterThreeSteps(raylm.Callback):
    def after_step(self, run, result):
        if run.step == 3:
            run.stop("three steps")
"""
REWARD = "def length(completions, **columns):\n    return [len(str(one)) / 100 for one in completions]\n"
_STOPPED = ["max_steps=6", "callbacks=stop.py:AfterThreeSteps"]
_SPLIT = ["eval_ratio=0.2", "lora.rank=2", *_STOPPED]
_PRICES = ["columns.prompt=ask,net", "columns.response=gross", *_SPLIT]
STOPPED_RUNS = {
    "lora": ["model", "data=sums.csv", "eval_ratio=0.2", *_STOPPED],
    "lisa": [
        *("model", "data=sums.csv", "method=lisa", "optimizer=adabelief", "learning_rate=0.01"),
        *("lisa.num_active_layers=1", "lisa.interval_steps=2", *_STOPPED),
    ],
    "dpo": ["model", "data=pairs.jsonl", "objective=dpo", "learning_rate=0.01", *_SPLIT],
    "plain": ["plain-model", "data=sums.csv", *_SPLIT],
    "excel": ["model", "data=prices.xlsx", *_SPLIT],
    "numbers": ["model", "data=prices.jsonl", *_PRICES],
    "streamed": [
        "model",
        "data=prices.parquet",
        "window_bytes=1024",
        "piece_bytes=256",
        "global_batch_size=16",
        *_PRICES,
    ],
    "grpo": [
        *("wide-model", "data=sums.csv", "objective=grpo", "rewards=reward.py:length", "rollout.max_tokens=4"),
        *("num_generations=2", "global_batch_size=2", "lora.rank=2", "export.enabled=false", *_STOPPED),
    ],
}
"""Name -> the arguments of a run that stops after three of its six steps."""
SWEEP = """base: {model: {path: model}, data: {train: sums.csv, eval_ratio: 0.2}, training: {max_steps: 2}}
space: {optimizer.learning_rate: {choice: [0.001, 0.003, 0.01, 0.03]}}
budget: {trials: 2}
max_concurrent_trials: 1
output: runs/sweep
"""
GENERATE = ["generate", "runs/done", "data=questions.csv", "max_tokens=4", "temperature=0", "batch_size=2"]


def main(commit, archive):
    with tempfile.TemporaryDirectory() as folder:
        code = subprocess.check_output(["git", "archive", commit, "raylm", "tests/support"])
        with tarfile.open(fileobj=io.BytesIO(code)) as tar:
            tar.extraction_filter = getattr(tarfile, "data_filter", None)  # as in support.py
            tar.extractall(folder)
        HOME.mkdir()
        variables = {"PYTHONPATH": folder, "HF_HOME": f"{folder}/cache", "RAY_ADDRESS": "local"}
        variables["ONEDNN_MAX_CPU_ISA"] = "AVX512_CORE_VNNI"  # as in the tests, `auto` is then fp32
        frozen = Path(folder, "frozen")
        subprocess.run([sys.executable, "-P", __file__, frozen], cwd=HOME, env=os.environ | variables, check=True)
        with tarfile.open(archive, "x:xz") as tar:
            tar.add(frozen, ".", filter=lambda member: None if member.name.endswith((".html", ".log")) else member)
    shutil.rmtree(HOME)


def write_examples(frozen):
    import pandas as pd

    import raylm

    write_inputs()
    with raylm.connect():
        command("train", "model", "data=sums.csv", "eval_ratio=0.2", "max_steps=4", "output=runs/done")
        command("evaluate", "runs/done", "metrics=[loss,exact_match]", "max_tokens=4", "output=evaluations")
        for name, words in STOPPED_RUNS.items():
            command("train", *words, f"output=runs/{name}")
        raylm.train("model", data=pd.read_csv("sums.csv", dtype=str), max_steps=1, output="runs/frame")
        command("sweep", "sweep.yaml")
        command(*GENERATE, "output=answers.jsonl")
        write_unfinished_answers()
        expected = {"job": write_job(), "runs": json.loads(command("runs", "runs", "--json"))}
        expected["questions_mtime_ns"] = Path("questions.csv").stat().st_mtime_ns
        expected["explain"] = {
            name: [[row.row, row.loss, row.text] for row in raylm.explain(f"runs/{name}", step=1)]
            for name in ("done", "frame", *STOPPED_RUNS)
        }
        for folder in [*HOME.glob("runs/**/ray"), *HOME.glob("**/__pycache__"), HOME / "evaluations/.cache"]:
            shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(HOME, frozen, symlinks=True)
        expected["metrics"] = {name: resume(name) for name in STOPPED_RUNS if name != "grpo"}
    (frozen / "expected.json").write_text(json.dumps(expected))


def write_inputs():
    import openpyxl
    import pandas as pd

    from tests.support.tiny_model import build_tiny_model

    small = {"hidden_size": 16, "intermediate_size": 16}
    build_tiny_model(Path("model"), **small)
    (build_tiny_model(Path("plain-model"), **small) / "chat_template.jinja").unlink()
    wide = {"num_hidden_layers": 1, "num_attention_heads": 1, "num_key_value_heads": 1}
    build_tiny_model(Path("wide-model"), **wide)  # vLLM needs heads of 32 dimensions
    sums = pd.DataFrame([{"prompt": f"What is {n} + {n % 7}?", "response": f"It's {n + n % 7}."} for n in range(60)])
    sums.to_csv("sums.csv", index=False)
    sums[["prompt"]].head(6).to_csv("questions.csv", index=False)
    pairs = sums.rename(columns={"response": "chosen"}).assign(rejected="No idea.")
    pairs.to_json("pairs.jsonl", orient="records", lines=True)
    prices = [{"ask": "Tax?", "net": Decimal(f"{n}.50"), "gross": Decimal(f"{n + 1}.00")} for n in range(200)]
    pd.DataFrame(prices).to_parquet("prices.parquet", row_group_size=8)
    line = '{{"ask": "{ask}", "net": {net}, "gross": {gross}}}\n'
    Path("prices.jsonl").write_text("".join(map(line.format_map, prices[:60])))
    workbook = openpyxl.Workbook()
    workbook.active.append(["prompt", "response"])
    for n in range(60):
        workbook.active.append([2100 + n, n + 0.5])
        workbook.active.cell(n + 2, 1).number_format = "00000"
        workbook.active.cell(n + 2, 2).number_format = "0.00"
    workbook.save("prices.xlsx")
    for name, text in {"stop.py": STOP, "reward.py": REWARD, "sweep.yaml": SWEEP}.items():
        Path(name).write_text(text)


def write_unfinished_answers():
    """Interrupts `generate` after its first rows."""
    from unittest import mock

    from raylm.inference.result_log import ResultLog

    add = ResultLog.add

    def add_and_stop(log, batch):
        if add(log, batch) and batch["rows"]:
            raise KeyboardInterrupt

    with mock.patch.object(ResultLog, "add", add_and_stop), contextlib.suppress(AssertionError, KeyboardInterrupt):
        command(*GENERATE, "output=unfinished.jsonl")


def write_job():
    """Starts a job with the fine-tuning API, pauses it, and returns what the API then says about it."""
    from starlette.testclient import TestClient

    from raylm.config.ui import UiConfig
    from raylm.ui.app import create_app

    model = str(HOME / "model")
    http = TestClient(create_app(UiConfig(folder="runs", models=(model,))))
    upload = {"file": ("sums.csv", Path("sums.csv").read_bytes())}
    file = http.post("/v1/files", data={"purpose": "fine-tune"}, files=upload).json()
    request = {"model": model, "training_file": file["id"], "suffix": "job", "lora_rank": 2, "max_steps": 150}
    url = f"/v1/fine_tuning/jobs/{http.post('/v1/fine_tuning/jobs', json=request).json()['id']}"
    while not Path("runs/job/ranks/stepped").exists():
        assert http.get(url).json()["status"] != "failed"
        time.sleep(0.05)
    http.post(f"{url}/pause")
    while http.get(url).json()["status"] == "running":
        time.sleep(0.2)
    time.sleep(2)  # for the runner to exit
    return http.get(url).json()


def resume(name):
    command("train", f"runs/{name}/config.yaml", "resume=auto", "callbacks=[]")
    lines = map(json.loads, Path(f"runs/{name}/metrics.jsonl").read_text().splitlines())
    return {f"{key}@{line['step']}": line[key] for line in lines for key in ("train/loss", "eval/loss") if key in line}


def command(*words):
    from raylm.cli.entry import main

    with contextlib.redirect_stdout(io.StringIO()) as output:
        assert main(list(words)) == 0, words
    return output.getvalue()


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) == 3 else write_examples(Path(sys.argv[1]))
