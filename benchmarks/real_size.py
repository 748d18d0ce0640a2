"""Runs whole commands on models of real size, and reports each phase's time, peak memory and longest silence.

    python benchmarks/real_size.py 8b-qlora     random weights with Llama 3.1 8B's shapes; needs 35 GiB of disk
    python benchmarks/real_size.py 1.7b-lora    SmolLM2-1.7B-Instruct on defaults.py's Banking77 rows; also 1.7b-lisa

Each case needs 24 GiB of memory and about half an hour on two cores, so `make bench` leaves them out. They run on the
CPU, and the weights they write go to a temporary folder (set TMPDIR to move it). Memory is the anonymous memory of a
command's processes, sampled four times a second. The result goes to results/real_size/ and docs/benchmarks.md, and the
exit code is 1 if it misses a target.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import chdir
from dataclasses import asdict, dataclass
from datetime import date
from functools import partial
from pathlib import Path

import httpx

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks import measure
from benchmarks.defaults import BANKING
from benchmarks.watching import Usage, Watched, watch
from raylm.runs.events import Phase, read_events
from raylm.runs.metrics import read_jsonl
from raylm.runs.run_dir import RunDir
from raylm.serving.proxy import find_free_ports

MAX_PLAN_ERROR = 0.15
MAX_SILENCE_S = 60
MIN_EXACT_MATCH = 0.8
WEIGHTS_PER_FILE = 80
RAYLM = (sys.executable, "-m", "raylm.cli")
DATA = Path(measure.DATA).resolve()
RUN = RunDir(Path("run"))
SMOLLM = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
AFTER_TRAINING = (Phase.EXPORTING, Phase.SENDING_METRICS, Phase.DONE)
IDLE_PROGRAM = "import time, peft, raylm.training.run, raylm.trainer.main; time.sleep(1)"


@dataclass(frozen=True)
class Outcome:
    """What a case measured. Its phases are named after their command, such as `train: exporting` or `chat`."""

    phases: dict[str, Usage]
    planned_gib: float
    reply: str
    exact_match: float | None = None

    @property
    def training_gib(self) -> float:
        """The peak before the export, which the plan lists separately."""
        names = [name for name in self.phases if name.startswith(("train:", "resume:"))]
        return max(self.phases[name].peak_gib for name in names if not name.endswith(AFTER_TRAINING))


def run_qlora() -> Outcome:
    """Trains the 8B model for two steps with a kill in between, exports it, and generates four tokens."""
    write_random_llama(Path("model"))
    rows = [{"system": "Hi", "prompt": f"{number}?", "response": f"{number + 1}"} for number in range(8)]
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    settings = ["model", "data=rows.jsonl", "method=qlora", "max_steps=2", "global_batch_size=1"]
    settings += ["checkpoint.interval_steps=1", f"output={RUN.path}"]
    plan = run_command("plan", *settings)
    with watch([*RAYLM, "train", *settings]) as killed:
        killed.wait_until(lambda: RUN.read_saved_step() == 1)
        killed.process.kill()
    phases = {"plan": plan.measure(), **measure_phases("train", killed)}
    phases |= measure_phases("resume", run_command("train", *settings, "resume=auto"))
    first_steps = [event["step"] for event in read_events(RUN.path) if "workers" in event]
    if first_steps[-1] != 1:
        raise SystemExit(f"The second attempt should have resumed from step 1, not {first_steps[-1]}.")
    chat = run_command("chat", str(RUN.path), "3?", "max_tokens=4", "temperature=0")
    return Outcome(phases | {"chat": chat.measure()}, read_planned_gib(plan), json.loads(chat.stdout)["reply"])


def run_banking(method: str) -> Outcome:
    """Trains the 1.7B model for one epoch at the default learning rate, evaluates it, and serves one reply."""
    source = [DATA / "banking77"] if measure.DATA else []
    subprocess.run([sys.executable, measure.ROOT / "examples/banking77/prepare.py", *source], check=True)
    data = json.dumps({"path": "train.jsonl", "columns": BANKING.columns})
    settings = [SMOLLM, f"data={data}", f"data.system={BANKING.system}", f"method={method}", "num_epochs=1"]
    settings += [f"output={RUN.path}"]
    plan = run_command("plan", *settings)
    phases = {"plan": plan.measure(), **measure_phases("train", run_command("train", *settings))}
    scoring = ["data=test.jsonl", "metrics=exact_match", f"max_tokens={BANKING.max_tokens}", "against=null"]
    evaluation = run_command("evaluate", str(RUN.path), *scoring)
    (score,) = json.loads(evaluation.stdout)["results"][0]["scores"].values()
    rows = read_jsonl(Path("test.jsonl"))
    (port,) = find_free_ports(1)
    with watch([*RAYLM, "serve", str(RUN.path), f"port={port}", "--json"]) as server:
        server.wait_until(lambda: bool(server.stdout))
        endpoint = json.loads(server.stdout)
        request = {
            "model": endpoint["model"],
            "messages": [{"role": "user", "content": rows[0]["text"]}],
            "temperature": 0,
        }
        response = httpx.post(f"{endpoint['url']}/v1/chat/completions", json=request, timeout=300, trust_env=False)
    reply = response.raise_for_status().json()["choices"][0]["message"]["content"]
    if reply not in {row["category"] for row in rows}:
        raise SystemExit(f"The server should have named an intent, but replied {reply!r}.")
    phases |= {"evaluate": evaluation.measure(), "serve": server.measure()}
    return Outcome(phases, read_planned_gib(plan), reply, score["value"])


CASES: dict[str, Callable[[], Outcome]] = {
    "8b-qlora": run_qlora,
    "1.7b-lora": partial(run_banking, "lora"),
    "1.7b-lisa": partial(run_banking, "lisa"),
}


def write_random_llama(folder: Path) -> None:
    """Writes a model with Llama 3.1 8B's shapes and SmolLM2's tokenizer, one file at a time to save memory."""
    import torch
    from safetensors.torch import save_file
    from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig

    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(SMOLLM)
    config = LlamaConfig(
        dtype="bfloat16",
        hidden_size=4096,
        intermediate_size=14336,
        num_key_value_heads=8,
        num_hidden_layers=32,
        vocab_size=128256,
    )
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    values = (0.02 * torch.randn(max(weight.numel() for weight in model.parameters()))).bfloat16()
    weights = {
        name: values[: weight.numel()].view(weight.shape) if weight.ndim > 1 else torch.ones_like(weight, device="cpu")
        for name, weight in model.named_parameters()
    }
    weights["lm_head.weight"] = weights["lm_head.weight"].clone()
    weights["lm_head.weight"][len(tokenizer) :] = 0  # so that greedy decoding picks tokens that have a text
    config.update({"architectures": [type(model).__name__], "eos_token_id": tokenizer.eos_token_id})
    config.save_pretrained(folder)
    files = {}
    for start in range(0, len(weights), WEIGHTS_PER_FILE):
        shard = {name: weights[name].clone() for name in list(weights)[start : start + WEIGHTS_PER_FILE]}
        file = f"model-{start:05}.safetensors"
        save_file(shard, folder / file, {"format": "pt"})
        files |= dict.fromkeys(shard, file)
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))
    tokenizer.save_pretrained(folder)


def run_command(*arguments: str) -> Watched:
    """Runs a raylm command to its end, with JSON output."""
    with watch([*RAYLM, *arguments, "--json"]) as command:
        command.wait()
    return command


def read_planned_gib(plan: Watched) -> float:
    """Returns the peak that `raylm plan` printed. On a CPU, offloaded tensors are in the same memory."""
    chosen = next(memory for memory in json.loads(plan.stdout)["memory"] if memory["chosen"])
    return (chosen["peak"] + chosen["host"]) / 2**30


def measure_phases(name: str, training: Watched) -> dict[str, Usage]:
    """Splits a training command's usage by the phases in the run's events."""
    starts = [(event["time"], event["phase"]) for event in read_events(RUN.path) if "phase" in event]
    return {f"{name}: {phase}": usage for phase, usage in training.split(Phase.STARTING, starts).items()}


def list_misses(outcome: Outcome, idle_gib: float) -> list[str]:
    """Describes each target that the case missed."""
    misses = [f"silence in {name}" for name, usage in outcome.phases.items() if usage.silence_s > MAX_SILENCE_S]
    if abs((outcome.training_gib - idle_gib) / outcome.planned_gib - 1) > MAX_PLAN_ERROR:
        misses.append("memory")
    if outcome.exact_match is not None and outcome.exact_match < MIN_EXACT_MATCH:
        misses.append("exact match")
    if not outcome.reply:
        misses.append("empty reply")
    return misses


def main() -> None:
    """Runs one case and stores its result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("case", choices=CASES)
    name = parser.parse_args().case
    commit = measure.current_commit()
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the weights are deleted
    with watch([sys.executable, "-c", IDLE_PROGRAM]) as idle:
        idle.wait()
    idle_gib = idle.measure().peak_gib
    with tempfile.TemporaryDirectory(prefix="real-size-") as folder, chdir(folder):
        outcome = CASES[name]()
    misses = list_misses(outcome, idle_gib)
    summary = {
        "minutes": sum(usage.seconds for usage in outcome.phases.values()) / 60,
        "training peak less idle, GiB": outcome.training_gib - idle_gib,
        "planned, GiB": outcome.planned_gib,
        "longest silence, s": max(usage.silence_s for usage in outcome.phases.values()),
        "exact match": outcome.exact_match,
        "missed targets": ", ".join(misses) or "none",
        "commit": commit,
        "machine": measure.machine(),
    }
    result = {"summary": summary, "date": date.today().isoformat(), "idle_gib": idle_gib, **asdict(outcome)}
    for table in measure.tables(summary | result["phases"]):
        print(*table, "", sep="\n")
    measure.store_result(f"real_size/{name}", result)
    sys.exit(bool(misses))


if __name__ == "__main__":
    main()
