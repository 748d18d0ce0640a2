"""The section `speculation`, and the settings for vLLM that it results in."""

import pytest

from raylm.config.generate import GenerateConfig
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.config.speculative import SPECULATION_METHODS, SpeculationConfig
from raylm.errors import ConfigError


def section(**keys: object) -> SpeculationConfig:
    return load_config(ServeConfig, {"model": "m", "speculation": keys}).speculation or pytest.fail("no section")


def test_without_the_section_nothing_is_speculated() -> None:
    assert ServeConfig(model="m").speculation is None
    assert GenerateConfig(model="m", prompts=("hello",)).speculation is None


def test_ngram_has_defaults_for_all_but_the_method() -> None:
    assert section(method="ngram").build_speculative_config(use_gpu=True) == {
        "method": "ngram_gpu",
        "num_speculative_tokens": 6,
        "prompt_lookup_min": 2,
        "prompt_lookup_max": 4,
    }
    assert section(method="ngram").build_speculative_config(use_gpu=False)["method"] == "ngram"


@pytest.mark.parametrize(("given", "low", "high"), [({"min": 6}, 6, 6), ({"max": 1}, 1, 1), ({"max": 9}, 2, 9)])
def test_one_bound_of_the_lookup_moves_the_other(given: dict[str, int], low: int, high: int) -> None:
    settings = section(
        method="ngram", **{f"prompt_lookup_{end}": n for end, n in given.items()}
    ).build_speculative_config(use_gpu=True)
    assert (settings["prompt_lookup_min"], settings["prompt_lookup_max"]) == (low, high)


def test_a_draft_model_is_named_as_the_engine_finds_it() -> None:
    found = section(method="draft_model", model="./draft", num_speculative_tokens=3).build_speculative_config(
        "/a/draft", use_gpu=True
    )
    assert found == {"method": "draft_model", "num_speculative_tokens": 3, "model": "/a/draft"}


def test_off_above_is_a_schedule_over_running_requests() -> None:
    settings = section(method="ngram", num_speculative_tokens=5, off_above=8).build_speculative_config(use_gpu=True)
    from vllm.v1.spec_decode.dynamic.utils import build_dynamic_sd_schedule_lookup

    tokens = build_dynamic_sd_schedule_lookup(settings["num_speculative_tokens_per_batch_size"], 64, 5)
    assert tokens[1:] == [5] * 8 + [0] * 56
    assert build_dynamic_sd_schedule_lookup(settings["num_speculative_tokens_per_batch_size"], 4, 5)[1:] == [5] * 4


def test_by_default_a_cpu_proposes_fewer_tokens_as_requests_add_up() -> None:
    from vllm.v1.spec_decode.dynamic.utils import build_dynamic_sd_schedule_lookup

    assert section(method="ngram").list_tokens_by_load(use_gpu=True) == []
    assert section(method="ngram", off_above=None).list_tokens_by_load(use_gpu=False) == []
    schedule = section(method="ngram").build_speculative_config(use_gpu=False)["num_speculative_tokens_per_batch_size"]
    assert build_dynamic_sd_schedule_lookup(schedule, 12, 6)[1:] == [6, 6, 4, 3, 2, 1, 1, 1, 0, 0, 0, 0]


def test_every_method_is_one_of_vllms() -> None:
    from typing import get_args

    from vllm.config.speculative import EagleModelTypes, SpeculativeMethod

    known = {*get_args(SpeculativeMethod), *get_args(EagleModelTypes)}
    assert set(SPECULATION_METHODS) <= known


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"method": "ngrm"}, "unknown method ngrm. Did you mean ngram"),
        ({"method": "draft_model"}, "method=draft_model needs model. Set speculation.model"),
        ({"method": "ngram", "model": "d"}, "method=ngram can't be combined with model. .*or set method=draft_model"),
        ({"method": "ngram", "prompt_lookup_min": 5, "prompt_lookup_max": 3}, "min=5 is above prompt_lookup_max=3"),
        (
            {"method": "eagle", "model": "d", "prompt_lookup_max": 3},
            "method=eagle can't be combined with prompt_lookup_min or",
        ),
        ({"method": "medusa"}, "unknown method medusa. .* Set others in engine.speculative_config"),
        ({"method": "ngram", "num_speculative_tokens": 0}, "num_speculative_tokens=0 is not valid"),
        ({"method": "ngram", "num_speculative_tokens": 200}, "num_speculative_tokens=200 is not valid"),
        ({"method": "ngram", "off_abov": 3}, "Did you mean speculation.off_above"),
        ({}, "speculation.method is missing"),
    ],
)
def test_what_does_not_fit_together_is_refused(keys: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        section(**keys)
