"""The training cases. Speeds leave out the first steps, and the start is the time until the first step has ended."""

import sys
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path

from benchmarks.gpu.bench import Bench, CommandError, Figures, Result
from benchmarks.gpu.inputs import describe_rows, prepare_model, read_pairs, write_conversations, write_rows
from benchmarks.gpu.peers import UNSLOTH
from benchmarks.steps.peers import TRL_DEFAULTS, TRL_TUNED
from raylm.runs.metrics import read_metrics

Steps = Sequence[Mapping[str, float]]

WARM_UP_STEPS = 3
STEPS_BY_BATCH_SIZE = {4: 30, 64: 10}
"""raylm's default batch sizes for a few hundred rows and for a large dataset, and the steps to take with each."""
CARD_GIB = 23.5
"""What a 24 GB card has free."""
OPTIMIZERS = ("adamw", "lion")
_PEER_VARIABLES = {"PYTORCH_ALLOC_CONF": "expandable_segments:True", "UNSLOTH_DISABLE_STATISTICS": "1"}


def compare_adapters(bench: Bench, *, method: str) -> Iterator[Result]:
    """LoRA or QLoRA on Llama 3.1 8B, beside TRL and Unsloth."""
    peers = [TRL_TUNED, TRL_DEFAULTS]
    if find_spec("unsloth"):
        peers.insert(0, UNSLOTH)
    yield from _compare(bench, prepare_model(bench, "llama-3.1-8b"), method, [], list(STEPS_BY_BATCH_SIZE), peers)


def compare_zero3(bench: Bench) -> Iterator[Result]:
    """Full fine-tuning of Llama 3.2 1B under ZeRO-3, beside TRL without DeepSpeed, which updates bf16 weights."""
    zero3 = ["strategy=deepspeed", "deepspeed.stage=3"]
    yield from _compare(bench, prepare_model(bench, "llama-3.2-1b"), "full", zero3, [64], [TRL_TUNED])


def compare_compilation(bench: Bench) -> Iterator[Result]:
    """LoRA on Llama 3.1 8B with 64 rows a step, without and with `torch.compile`, whose cache starts empty."""
    size, num_steps = (2, WARM_UP_STEPS + 1) if bench.is_rehearsal else (64, STEPS_BY_BATCH_SIZE[64])
    data = write_conversations(bench, size * num_steps)
    arguments = [str(prepare_model(bench, "llama-3.1-8b")), f"data={data}", f"global_batch_size={size}", "num_epochs=1"]
    plain = _train(bench, "plain", [*arguments, "compile=false"])
    yield Result("uncompiled", plain)
    cache = {"TORCHINDUCTOR_CACHE_DIR": str(bench.locate_output("inductor"))}
    compiled = _train(bench, "compiled", [*arguments, "compile=true"], cache)
    yield Result("compiled", compiled | {"speed": compiled["tokens/s"] / plain["tokens/s"]})


def fit_lisa(bench: Bench) -> Iterator[Result]:
    """The LISA example on Llama 2 7B, with rows of nearly 1,024 tokens and as much memory as a 24 GB card has.

    That's what LMFlow's README claims. The steps cover two switches of the active block.
    """
    num_steps = 5 if bench.is_rehearsal else 45
    text = " ".join(answer for _, answer in read_pairs(1000)).encode("ascii", "ignore").decode()
    rows = ({"prompt": f"{step}.", "completion": text[step * 960 :][:960]} for step in range(num_steps))
    arguments = [
        "examples/methods/lisa_7b.yaml",
        f"model.path={prepare_model(bench, 'llama-2-7b')}",
        f"data.train={write_rows(bench.locate_output('long.jsonl'), rows)}",
        "template=auto",
        f"use_gpu={not bench.is_rehearsal}",
    ]
    with bench.start([sys.executable, "-m", f"{__package__}.occupy", CARD_GIB]) as occupier:
        while not occupier.stdout.read_text():
            bench.wait_for(occupier)
        plan = _plan(bench, arguments)
        yield Result("raylm", _train(bench, "lisa", arguments) | plan | {"free GiB": CARD_GIB})


def compare_sweep(bench: Bench) -> Iterator[Result]:
    """A sweep over two optimizers with LoRA on Llama 3.2 1B, beside one `raylm train` for each."""
    data = write_conversations(bench, 20 if bench.is_rehearsal else 400)
    arguments = [prepare_model(bench, "llama-3.2-1b"), f"data={data}", "eval_ratio=0.1", "num_epochs=1"]
    grid = [f"optimizer=[{','.join(OPTIMIZERS)}]", "search=grid", "export_best=false"]
    sweep = bench.run_raylm("sweep", *arguments, *grid, f"output={bench.locate_output('sweep')}")
    trials = ", ".join(f"{count} {state}" for state, count in sweep.result["states"].items())
    yield Result("raylm sweep", {"seconds": sweep.seconds, "trials": trials, "best loss": sweep.result["value"]})
    arguments.append("export.enabled=false")
    runs = [
        bench.run_raylm("train", *arguments, f"optimizer={name}", f"output={bench.locate_output(name)}")
        for name in OPTIMIZERS
    ]
    seconds = sum(run.seconds for run in runs)
    loss = min(run.result["metrics"]["eval/loss"] for run in runs)
    yield Result("plain runs", {"seconds": seconds, "best loss": loss, "the sweep's speed": seconds / sweep.seconds})


def summarize_steps(steps: Steps) -> Figures:
    """Returns the figures of raylm's steps or a peer's. Equal first losses show that both train on the same thing."""
    seconds = steps[-1]["time"] - steps[WARM_UP_STEPS - 1]["time"]
    return {
        "tokens/s": sum(step["train/tokens"] for step in steps[WARM_UP_STEPS:]) / seconds,
        "peak GiB": max(step.get("memory/device_peak_gib", 0.0) for step in steps),
        "first loss": steps[0]["train/loss"],
    }


def _compare(
    bench: Bench, model: Path, method: str, settings: Sequence[str], batch_sizes: Sequence[int], peers: Sequence[str]
) -> Iterator[Result]:
    """Trains with raylm and then with each peer, for one epoch on the same rows."""
    if bench.is_rehearsal:
        batch_sizes = range(2, 2 + len(batch_sizes))
    files = {}
    commands = []
    for size in batch_sizes:
        num_steps = WARM_UP_STEPS + 1 if bench.is_rehearsal else STEPS_BY_BATCH_SIZE[size]
        files[size] = write_conversations(bench, size * num_steps)
        epoch = [f"data={files[size]}", f"global_batch_size={size}", "num_epochs=1"]
        commands.append([str(model), f"method={method}", *settings, *epoch])
    with ThreadPoolExecutor() as pool:
        plans = list(pool.map(_plan, [bench] * len(commands), commands))
    speeds = {}
    for size, arguments, plan in zip(batch_sizes, commands, plans, strict=True):
        figures = _train(bench, f"{method}-{size}", arguments)
        speeds[size] = figures["tokens/s"]
        yield Result(f"raylm, {size} rows", figures | plan | {"data": describe_rows()})
    workloads = [word for size in batch_sizes for word in (files[size], size)]
    for peer in peers:
        try:
            outcome = bench.run_module("peers", peer, method, model, *workloads, variables=_PEER_VARIABLES)
        except CommandError as error:
            yield Result(peer, error=str(error))
            continue
        for size, steps in zip(batch_sizes, outcome.result, strict=True):
            figures = summarize_steps(steps)
            if size == batch_sizes[0]:  # the others follow in the same process
                figures["start s"] = steps[0]["time"] - outcome.started
            yield Result(f"{peer}, {size} rows", figures | {"raylm's speed": speeds[size] / figures["tokens/s"]})


def _plan(bench: Bench, arguments: Sequence[str]) -> Figures:
    plan = bench.run_raylm("plan", *arguments, "export.enabled=false").result
    memory = next(memory for memory in plan["memory"] if memory["chosen"])
    return {
        "planned GiB": memory["peak"] / 2**30,
        "planned host GiB": memory["host"] / 2**30,
        "planned tokens/s": " to ".join(f"{plan['tokens'] / plan['duration'][end]:,.0f}" for end in ("max_s", "min_s")),
        "chose": f"{plan['precision']} {plan['auto_settings']}",
    }


def _train(bench: Bench, name: str, arguments: Sequence[str], variables: Mapping[str, str] | None = None) -> Figures:
    output = bench.locate_output(name)
    run = bench.run_raylm("train", *arguments, "export.enabled=false", f"output={output}", variables=variables)
    steps = [line for line in read_metrics(output) if "train/loss" in line]
    return summarize_steps(steps) | {
        "start s": steps[0]["time"] - run.started,
        "warm-up s": steps[WARM_UP_STEPS - 1]["time"] - steps[0]["time"],
        "end s": run.started + run.seconds - steps[-1]["time"],
        "host GiB": max(step["memory/host_gib"] for step in steps),
    }
