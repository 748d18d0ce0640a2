"""What `training.compile=auto` chooses on described machines."""

from pathlib import Path

import pytest

from raylm.training.planning.compilation import should_compile
from raylm.training.planning.hardware import Machines
from raylm.training.planning.search import search_layouts
from tests.support.machines import H100, MODELS, T4, describe_machines, describe_run, describe_workload
from tests.support.model_sizes import GIB, Settings

pytestmark = pytest.mark.integration

MODEL = MODELS["Llama 8B"] | {"num_hidden_layers": 2, "vocab_size": 4096}
"""LoRA that recomputes needs 6 FLOPs per token for each of its 436 million weights. In ten minutes at half of an H100's
700 TFLOP/s, that's 80 million tokens, or 6,600 steps of 64 rows with 190 tokens each."""
ONE_GPU = describe_machines(H100, 1)
LONG = "max_steps=100000"


def choose(folder: Path, settings: list[str], machines: Machines = ONE_GPU, model: Settings = MODEL) -> bool:
    config = describe_run(model, folder, "global_batch_size=64", "gradient_checkpointing=true", *settings)
    workload = describe_workload(config)
    return should_compile(config, search_layouts(config, workload, machines), workload)


@pytest.mark.parametrize(
    ("settings", "machines", "expected"),
    [
        (["max_steps=7000"], ONE_GPU, True),
        (["max_steps=5400"], ONE_GPU, False),
        (["max_steps=7000", "num_workers=2"], describe_machines(H100, 2), False),
        ([LONG, "num_workers=2", "strategy=fsdp"], describe_machines(H100, 2), True),
        ([LONG, "num_workers=2", "strategy=deepspeed"], describe_machines(H100, 2), False),
        ([LONG, "max_time_s=300"], ONE_GPU, False),
        ([LONG, "compile=false"], ONE_GPU, False),
        ([LONG, "check_gradients=false"], ONE_GPU, False),
        ([LONG, "method=qlora"], ONE_GPU, False),
        ([LONG, "lora.dropout=0.1"], ONE_GPU, False),
        ([LONG, "attention=eager"], ONE_GPU, False),
        ([LONG], describe_machines(T4, 1), False),
        ([LONG, "training.precision=bf16"], Machines(host_bytes=99 * GIB, use_gpu=False), False),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_long_gpu_runs_compile(
    settings: list[str], machines: Machines, expected: bool, tmp_path_factory: pytest.TempPathFactory
) -> None:
    assert choose(tmp_path_factory.getbasetemp() / "compiled-model", settings, machines) == expected


def test_experts_are_not_compiled(tmp_path: Path) -> None:
    model = MODEL | {"model_type": "mixtral", "num_local_experts": 2}
    assert not choose(tmp_path, [LONG], model=model)
