"""ZeRO-3 gathers weights on every call of a module, so the calls must not depend on a rank's data."""

import importlib.util
from pathlib import Path

import numpy as np
import pytest

from raylm.data.batching.batch import PackedBatch
from tests.support.families import FAMILIES, build_random_model
from tests.support.ranks import Ranks, train_rank
from tests.support.suites import slow_after
from tests.support.vision_models import ARCHITECTURES, NEED_TORCHVISION, build_vision_model
from tests.trainer.support import Rows, make_config, make_plan
from tests.training.picture_rows import PictureRows

COMMON = ("cluster.num_workers=2", "training.global_batch_size=7", "training.max_steps=3")
COMMON += ("optimizer.learning_rate=1e-3", "training.gradient_checkpointing=true", "checkpoint.interval_steps=100")
ZERO_3 = (
    "training.strategy=deepspeed",
    "deepspeed.stage=3",
    # As for a large model: no weight stays gathered after its use.
    "deepspeed.config={zero_optimization: {stage: 3, max_reuse_distance: 0, param_persistence_threshold: 0}}",
)


def list_rank_batches(rows: Rows, *settings: str) -> list[list[PackedBatch]]:
    """Returns the micro-batches of each rank."""
    plan = make_plan(make_config(Path("unused"), Path("unused"), *COMMON, *ZERO_3, *settings), rows)
    return [list(rows.stream(plan, 1, rank=rank, world=2)) for rank in (0, 1)]


def assert_same_as_ddp(pool: Ranks, model: Path, rows: Rows, *settings: str) -> None:
    results = []
    for name, strategy in (("ddp", ["training.strategy=ddp"]), ("zero3", ZERO_3)):
        config = make_config(model, model.with_name(name), *COMMON, *strategy, *settings)
        lines = pool.run(2, train_rank, config, rows)[0]
        results.append([(line["train/loss"], line["train/grad_norm"]) for line in lines if "train/loss" in line])
    assert len(results[0]) == 3
    np.testing.assert_allclose(results[1], results[0], rtol=1e-3)


@pytest.mark.parametrize(
    ("family", "method"),
    slow_after(8, [("qwen3_5_text", "lora"), *((family, "full") for family in FAMILIES), ("falcon_h1", "lora")]),
)
def test_ranks_with_different_numbers_of_conversations(family: str, method: str, pool: Ranks, tmp_path: Path) -> None:
    rows = Rows(30, vocabulary=64, seed=2)
    first, second = ([len(batch.seq_lengths) for batch in batches] for batches in list_rank_batches(rows))
    assert first != second
    build_random_model(family, FAMILIES[family].settings).save_pretrained(tmp_path / "model")
    assert_same_as_ddp(pool, tmp_path / "model", rows, f"training.method={method}")


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_images_on_only_one_rank(architecture: str, pool: Ranks, tmp_path: Path) -> None:
    if architecture in NEED_TORCHVISION and not importlib.util.find_spec("torchvision"):
        pytest.skip("its image processor needs torchvision: install it as in docs/vision.md")
    model = build_vision_model(architecture, tmp_path / "model")
    rows = PictureRows(model, tmp_path)
    settings = ("training.global_batch_size=2", "training.vision_tower=true")
    first, second = ([bool(batch.images) for batch in batches] for batches in list_rank_batches(rows, *settings))
    assert first != second
    assert_same_as_ddp(pool, model, rows, *settings)
