"""Error messages only advise what the form or a request can do."""

import pytest

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.training.launch.out_of_memory import explain_memory
from raylm.ui.fine_tuning.advice import adapt_for_api, adapt_for_page


@pytest.mark.parametrize(
    ("advice", "adapted"),
    [
        ("Rename it, or set data.role_map={bot: assistant}.", "Rename it."),
        ("Raise data.max_seq_len or change data.truncation.", "Raise “Max sequence length”."),
        ("Set data.cache to another folder, or to false.", ""),
        ("Set objective.name=dpo or orpo, or use other data.", "Set “Objective” = dpo, or use other data."),
        ("Set objective.name=kto, or use other data.", "Use other data."),
        ("Fix data.csv. `raylm data templates` lists the formats.", "Fix data.csv."),
        ("To ignore it, set `format: text` for this dataset.", ""),
    ],
)
def test_the_problem_stays_and_impossible_advice_is_left_out(advice: str, adapted: str) -> None:
    problem = "data.train.csv: exceeds data.max_bad_ratio=0.2."
    assert adapt_for_page(f"{problem} {advice}") == f"{problem} {adapted}".strip()


def test_running_out_of_memory_names_the_fields_that_help() -> None:
    settings = {"model.path": "m", "data.train": "d", "data.max_seq_len": 512, "training.method": "lora"}
    config = load_config(TrainConfig, settings)
    error = str(explain_memory(RuntimeError("CUDA out of memory"), config, phase="training", where="rank 0"))
    assert adapt_for_page(error).endswith("save memory: “Max sequence length” below 512, “Method” = qlora.")
    assert adapt_for_api(error).endswith("save memory: max_seq_len below 512, recipe=qlora.")


def test_the_only_way_to_trust_a_run_stays() -> None:
    message = "a: needs code. If you trust that code, run `raylm explain a --trust-remote-code`."
    assert adapt_for_page(message) == message
