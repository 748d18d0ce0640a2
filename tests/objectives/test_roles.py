"""What the settings of a run mean for loading its models."""

from pathlib import Path

import pytest

from raylm.objectives.roles import make_policy_use, make_teacher_use
from tests.trainer.support import make_config


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("micro_batch_tokens=500", {"max_seq_len": 64, "forward_tokens": 500, "shares_prefixes": True}),
        ("micro_batch_tokens=1", {"packs_sequences": False, "forward_tokens": 64}),
        ("objective=reward", {"scores": True, "has_pairs": True, "forward_tokens": 128}),
        ("loss.neftune_alpha=5", {"shares_prefixes": False}),
        ("loss.router_aux_loss_coef=0.1", {"shares_prefixes": False}),
        ("strategy=deepspeed", {"is_sharded": True}),
    ],
)
def test_the_trained_model_is_loaded_for_the_runs_batches(setting: str, expected: dict[str, int]) -> None:
    use = make_policy_use(make_config(Path("model"), Path("run"), setting))
    assert {name: getattr(use, name) for name in expected} == expected


@pytest.mark.parametrize("is_trusted", [True, False])
def test_a_teacher_inherits_neither_trust_nor_a_revision(is_trusted: bool) -> None:
    student = ["model.revision=a", f"model.trust_remote_code={not is_trusted}"]
    teacher = [
        "objective={name: distill, teacher: large, teacher_revision: b}",
        f"teacher_trust_remote_code={is_trusted}",
    ]
    model = make_teacher_use(make_config(Path("small"), Path("run"), *student, *teacher)).config
    assert (model.path, model.revision, model.trust_remote_code) == ("large", "b", is_trusted)
