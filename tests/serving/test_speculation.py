"""Speculative decoding generates what the model alone would generate.

Real engines in float32 over tiny models: the same tokens at temperature 0 with every feature of a request, the same
distribution at temperature 1, against engines without speculation and against transformers.
"""

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch

from raylm.config.speculative import SpeculationConfig
from raylm.engines.speculative import make_speculation_options
from raylm.engines.versions import has_vllm_0_36, supports_unequal_vocabularies
from raylm.engines.vllm_engine import CPU_LORA_WORKER_EXTENSION
from tests.serving.speculation_support import dflash_head, eagle3_head, prompts, write_head
from tests.support.published_models import Published
from tests.support.small_updates import LORA, train_and_export
from tests.support.tiny_model import build_tiny_model
from tests.support.vllm_programs import VllmPrograms

PROGRAM = Path(__file__).with_name("engines.py")
GREEDY = {"max_tokens": 24, "temperature": 0, "ignore_eos": True}
SCHEMA = {
    "type": "object",
    "properties": {"a": {"type": "integer"}, "b": {"type": "array", "items": {"enum": ["x", "yy"]}, "maxItems": 3}},
    "required": ["a", "b"],
    "additionalProperties": False,
}
NGRAM = {"method": "ngram", "num_speculative_tokens": 4, "prompt_lookup_min": 1, "off_above": 12}
SUFFIX = {"method": "suffix", "off_above": None}
RUNNING = 16
"""Requests that an engine of these tests runs at once: more than NGRAM speculates for."""


def run_engines(vllm: VllmPrograms, jobs: list[dict[str, Any]], folder: Path) -> dict[str, Any]:
    """Returns the results of engines.py by the name of the job."""
    folder.mkdir(parents=True, exist_ok=True)
    files = folder / "jobs.json", folder / "answers.json"
    files[0].write_text(json.dumps(jobs))
    vllm.run(PROGRAM, folder, *map(str, files), VLLM_ENABLE_V1_MULTIPROCESSING="0")
    answers = json.loads(files[1].read_text())
    for name, answer in answers.items():
        assert "error" not in answer, (name, answer["error"])
    return {name: answer["rounds"] for name, answer in answers.items()}


def engine(model: Path, speculation: dict[str, Any] | None = None, **options: Any) -> dict[str, Any]:
    """Returns vLLM's arguments for a model and a section `speculation`."""
    arguments: dict[str, Any] = {"model": str(model), "max_num_seqs": RUNNING, **options}
    section = SpeculationConfig.model_validate(speculation) if speculation is not None else None
    return arguments | make_speculation_options(section, str(model), use_gpu=False)


def near(model: Path, folder: Path, *, noise: float, seed: int = 0, **settings: Any) -> Path:
    """Creates a draft that often agrees with the model: its weights with a little noise."""
    from transformers import AutoModelForCausalLM

    build_tiny_model(folder, hidden_size=128, **settings)
    source = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    draft = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    torch.manual_seed(seed)
    with torch.no_grad():
        for ours, theirs in zip(draft.parameters(), source.parameters(), strict=True):
            ours[: len(theirs)] = theirs + noise * theirs.std().nan_to_num() * torch.randn_like(theirs)
    draft.save_pretrained(folder)
    return folder


def assert_same(rounds: list[Any], expected: list[Any]) -> None:
    """Checks that every round has the same tokens as without speculation, and similar log-probabilities."""
    for number, (found, plain) in enumerate(zip(rounds, expected, strict=True)):
        assert "error" not in found, (number, found)
        assert found["ids"] == plain["ids"], number
        for ours, theirs in zip(found["logprobs"], plain["logprobs"], strict=True):
            if theirs is not None:
                for place, reference in zip(ours, theirs, strict=True):
                    assert place == pytest.approx(reference, abs=1e-4), number


def assert_greedy(model: torch.nn.Module, request: dict[str, Any], found: dict[str, Any]) -> None:
    """Checks that each token of a round is the most likely allowed token in transformers, up to rounding."""
    assert "error" not in found, found
    allowed = request["sampling"].get("allowed_token_ids", slice(None))
    for prompt, ids in zip(request["prompts"], found["ids"], strict=True):
        assert len(ids) == request["sampling"]["max_tokens"]
        with torch.no_grad():
            logits = model(torch.tensor([prompt + ids])).logits[0, len(prompt) - 1 : -1]
        chosen = logits.gather(1, torch.tensor(ids)[:, None])[:, 0]
        torch.testing.assert_close(chosen, logits[:, allowed].amax(-1), atol=2e-3, rtol=0)


FEATURES: dict[str, dict[str, Any]] = {
    "logprobs": {**GREEDY, "logprobs": 5},
    "penalties": {**GREEDY, "repetition_penalty": 1.3, "frequency_penalty": 0.5, "presence_penalty": 0.3},
    "schema": {"max_tokens": 48, "temperature": 0, "structured_outputs": {"json": SCHEMA}},
    "words": {**GREEDY, "min_tokens": 8, "bad_words": ["hello"], "allowed_token_ids": list(range(3, 200))},
    "stops": {"max_tokens": 24, "temperature": 0, "stop_token_ids": list(range(20, 60)), "min_tokens": 3},
}
"""What a request may ask for, each run by every engine."""
STEP = {"max_num_batched_tokens": 64, "enable_lora": True, "worker_extension_cls": CPU_LORA_WORKER_EXTENSION}
"""An engine that splits prompts across steps, and may have adapters."""
SEEDED = {"max_tokens": 12, "temperature": 1.0, "seed": 7, "ignore_eos": True}
SCORED = {"max_tokens": 1, "temperature": 0, "prompt_logprobs": 1}
REFUSED: dict[str, dict[str, Any]] = {
    "min_p": {"max_tokens": 8, "temperature": 1, "min_p": 0.1},
    "logit_bias": {"max_tokens": 8, "temperature": 0, "logit_bias": {"5": 3.0}},
}


@pytest.fixture(scope="module")
def target(served_model_dir: Path) -> Path:
    return served_model_dir


@pytest.fixture(scope="module")
def vocabulary(target: Path) -> int:
    return int(json.loads((target / "config.json").read_text())["vocab_size"])


@pytest.fixture(scope="module")
def answers(
    vllm: VllmPrograms, target: Path, two_versions: Path, vocabulary: int, tmp_path_factory: pytest.TempPathFactory
) -> dict[str, Any]:
    """The same requests to an engine without speculation, and one for each of SPECULATED.

    `split` are further answers of the first engine, which splits prompts across steps and may have adapters. The
    adapted rounds ask for the same completions twice, and then with a JSON schema.
    """
    folder = tmp_path_factory.mktemp("speculation")
    draft = near(target, folder / "draft", noise=0.05)
    few = prompts(12, vocabulary)
    many = prompts(48, vocabulary, seed=1)
    rounds = [{"prompts": few, "sampling": GREEDY}, {"prompts": many, "sampling": GREEDY}]
    rounds += [{"prompts": few[:8], "sampling": sampling} for sampling in FEATURES.values()]
    refused = [{"prompts": few[:1], "sampling": sampling} for sampling in REFUSED.values()]
    asked = [few[:6], *([prompt] for prompt in few[:6])]
    split = [{"prompts": some, "sampling": SEEDED} for some in asked] + [{"prompts": few[:6], "sampling": SCORED}]
    jobs = [{"name": "none", "engine": engine(target) | STEP, "rounds": rounds + split}]
    drafted = {"method": "draft_model", "model": str(draft), "off_above": 12}
    for name, speculation in {"ngram": NGRAM, "draft": drafted}.items():
        jobs.append({"name": name, "engine": engine(target, speculation), "rounds": rounds + refused})
    adapted = [{**request, "adapter": str(two_versions / "v1")} for request in (rounds[0], rounds[0], rounds[4])]
    jobs[0]["rounds"] += adapted
    remembering = engine(target, SUFFIX) | STEP | {"max_num_batched_tokens": 256}  # with room for the drafts
    jobs.append({"name": "suffix", "engine": remembering, "rounds": rounds + adapted + refused})
    found = run_engines(vllm, jobs, folder)
    return found | {
        "none": found["none"][: len(rounds)],
        "split": found["none"][len(rounds) : -len(adapted)],
        "none, adapted": found["none"][-len(adapted) :],
        "suffix, adapted": found["suffix"][len(rounds) : -len(refused)],
    }


SPECULATED = ("ngram", "draft", "suffix")


@pytest.mark.parametrize("name", SPECULATED)
def test_greedy_completions_are_those_without_speculation(answers: dict[str, Any], name: str) -> None:
    """With log-probabilities, penalties, a JSON schema, forbidden words and stops too."""
    expected = answers["none"]
    assert_same(answers[name][: len(expected)], expected)
    for text in ("draft_tokens", "accepted_tokens"):
        assert answers[name][0]["counters"][text] > 0
    assert answers[name][0]["counters"]["accepted_tokens"] < answers[name][0]["counters"]["draft_tokens"]


def test_log_probabilities_are_those_of_transformers(answers: dict[str, Any], target: Path, vocabulary: int) -> None:
    """With transformers as the reference."""
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(target, dtype=torch.float32)
    asked = prompts(12, vocabulary)[:8]
    for name in SPECULATED:
        found = answers[name][2]
        for prompt, ids, logprobs in zip(asked, found["ids"], found["logprobs"], strict=True):
            with torch.no_grad():
                logits = model(torch.tensor([prompt + ids])).logits[0, len(prompt) - 1 : -1]
            reference = logits.log_softmax(-1)
            assert reference.argmax(-1).tolist() == ids
            for place, expected in zip(logprobs, reference, strict=True):
                assert len(place) == 5
                for token, logprob in place.items():
                    assert logprob == pytest.approx(expected[int(token)].item(), abs=1e-3)


def test_suffix_decoding_remembers_an_adapters_earlier_completions(answers: dict[str, Any]) -> None:
    assert_same(answers["suffix, adapted"], answers["none, adapted"])
    first, again, with_schema = answers["suffix, adapted"]
    assert first["ids"] != answers["none"][0]["ids"]
    num_tokens = sum(map(len, again["ids"]))
    assert first["counters"]["accepted_tokens"] < num_tokens / 2 < again["counters"]["accepted_tokens"]
    assert with_schema["counters"]["draft_tokens"] > 0


@pytest.mark.parametrize("name", ["ngram", "draft"])
def test_nothing_is_drafted_above_the_limit(answers: dict[str, Any], name: str) -> None:
    """Speculation is used for 12 requests at a time. Of 48 requests with 16 at a time, it is used only for the last
    ones."""
    few = answers[name][0]["counters"]
    many = answers[name][1]["counters"]
    assert few["drafts"] > 50
    assert many["drafts"] < few["drafts"] / 2 if name == "ngram" else many["drafts"] < few["drafts"]


@pytest.mark.skipif(has_vllm_0_36(), reason="this vLLM accepts them")
@pytest.mark.parametrize("name", SPECULATED)
def test_what_vllm_cannot_speculate_with_is_refused_not_ignored(answers: dict[str, Any], name: str) -> None:
    """docs/speculative-decoding.md lists these features."""
    for found in answers[name][-len(REFUSED) :]:
        assert "not yet supported with speculative decoding" in found["error"]


def test_a_seed_decides_the_completion_also_with_chunked_prefill(answers: dict[str, Any]) -> None:
    """Six prompts together exceed the number of tokens in a step, a single one does not."""
    together, *alone, _ = answers["split"]
    assert together["ids"] == [found["ids"][0] for found in alone]


def test_prompt_log_probabilities_of_several_requests_with_adapters_enabled(
    answers: dict[str, Any], target: Path, vocabulary: int
) -> None:
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(target, dtype=torch.float32)
    for prompt, places in zip(prompts(12, vocabulary)[:6], answers["split"][-1]["prompt_logprobs"], strict=True):
        with torch.no_grad():
            reference = model(torch.tensor([prompt])).logits[0].log_softmax(-1)
        found = [place[str(token)] for token, place in zip(prompt[1:], places[1:], strict=True)]
        assert found == pytest.approx(reference[:-1].gather(1, torch.tensor(prompt[1:])[:, None])[:, 0], abs=1e-3)


def eagle_head(target: Path, folder: Path) -> str:
    """One random decoder layer on the hidden states of the target."""
    from transformers import AutoConfig, AutoModelForCausalLM

    config = AutoConfig.from_pretrained(target)
    config.num_hidden_layers = 1
    torch.manual_seed(3)
    state = AutoModelForCausalLM.from_config(config).state_dict()
    kept = {name.removeprefix("model."): tensor.clone() for name, tensor in state.items() if ".layers." in name}
    del kept["layers.0.input_layernorm.weight"]
    kept["fc.weight"] = torch.randn(config.hidden_size, 2 * config.hidden_size) * 0.1
    return write_head(target, folder, kept)


@pytest.mark.slow
def test_heads_and_a_padded_draft_keep_the_completions(vllm: VllmPrograms, vocabulary: int, tmp_path: Path) -> None:
    rounds = [{"prompts": prompts(48, vocabulary, seed=2), "sampling": {**GREEDY, "max_tokens": 32}}]
    rounds += [{"prompts": prompts(8, vocabulary, seed=3), "sampling": sampling} for sampling in FEATURES.values()]
    # For EAGLE-3, vLLM takes layers 2, n // 2 and n - 3, which are three from n = 7 on.
    deep = build_tiny_model(tmp_path / "deep", hidden_size=128, num_hidden_layers=8)
    padded_size = 352 if supports_unequal_vocabularies() else vocabulary
    padded = near(deep, tmp_path / "padded", noise=0.02, vocab_size=padded_size, num_hidden_layers=8)
    speculations: dict[str, Any] = {
        "padded": {"method": "draft_model", "model": str(padded), "off_above": None},
        "eagle": {"method": "eagle", "model": eagle_head(deep, tmp_path / "eagle"), "off_above": 12},
        "eagle3": {"method": "eagle3", "model": eagle3_head(deep, tmp_path / "eagle3"), "off_above": None},
        "dflash": {"method": "dflash", "model": dflash_head(deep, tmp_path / "dflash")},
    }
    jobs = [
        {"name": name, "engine": engine(deep, speculation, max_num_seqs=48), "rounds": rounds}
        for name, speculation in {"none": None, **speculations}.items()
    ]
    answers = run_engines(vllm, jobs, tmp_path / "run")
    for name in speculations:
        assert_same(answers[name], answers["none"])
        assert sum(found["counters"]["draft_tokens"] for found in answers[name]) > 100, name
    assert answers["padded"][0]["counters"]["accepted_tokens"] > 100


@pytest.mark.slow
def test_an_export_speculates_with_the_mtp_layer_of_its_base(
    vllm: VllmPrograms, published: Published, tmp_path: Path
) -> None:
    """transformers does not load this layer of GLM, so the export has a copy."""
    export = train_and_export(published("glm4_moe"), tmp_path / "run", *LORA, "training.max_steps=2") / "export"
    rounds = [{"prompts": prompts(2, 280), "sampling": {**GREEDY, "max_tokens": 8}}]
    kinds = {"none": None, "mtp": {"method": "mtp"}}
    jobs = [{"name": name, "engine": engine(export, kind), "rounds": rounds} for name, kind in kinds.items()]
    answers = run_engines(vllm, jobs, tmp_path / "engines")
    assert_same(answers["mtp"], answers["none"])
    assert answers["mtp"][0]["counters"]["draft_tokens"] > 0


@pytest.mark.slow
def test_an_adapter_on_the_target_keeps_its_completions(
    vllm: VllmPrograms, target: Path, vocabulary: int, tmp_path: Path
) -> None:
    """The draft proposes tokens without the adapter, and the completions are those of the adapted model."""
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    torch.manual_seed(6)
    model = get_peft_model(
        AutoModelForCausalLM.from_pretrained(target, dtype=torch.float32),
        LoraConfig(r=8, target_modules=["q_proj", "v_proj", "down_proj"], init_lora_weights=False),
    )
    model.save_pretrained(tmp_path / "adapter")
    draft = near(target, tmp_path / "draft", noise=0.05)
    asked = prompts(24, vocabulary, seed=4)
    rounds = [{"prompts": asked, "sampling": GREEDY, "adapter": name} for name in (None, str(tmp_path / "adapter"))]
    drafted = {"method": "draft_model", "model": str(draft), "off_above": None}
    job = {"name": "draft", "engine": engine(target, drafted, enable_lora=True, max_lora_rank=8), "rounds": rounds}
    plain, adapted = run_engines(vllm, [job], tmp_path / "run")["draft"]
    assert_greedy(model, rounds[1], adapted)
    with model.disable_adapter():
        assert_greedy(model, rounds[0], plain)
    assert adapted["ids"] != plain["ids"]
    assert adapted["counters"]["draft_tokens"] > 0


@pytest.mark.slow
@pytest.mark.skipif(not supports_unequal_vocabularies(), reason="this vLLM needs equal vocabularies")
def test_an_extended_target_is_drafted_for_by_its_base(
    vllm: VllmPrograms, target: Path, vocabulary: int, tmp_path: Path
) -> None:
    """The target has tokens that the draft lacks, and its completions contain them."""
    from transformers import AutoModelForCausalLM

    import raylm

    extended = tmp_path / "extended"
    raylm.extend_vocabulary({"model": str(target), "output": str(extended), "special": ["<|act|>", "<|obs|>"]})
    draft = near(target, tmp_path / "draft", noise=0.05)
    new = [vocabulary, vocabulary + 1]
    asked = [[*prompt, *new, *prompt[:4]] for prompt in prompts(24, vocabulary, seed=5)]
    biased = {**GREEDY, "allowed_token_ids": [5, 6, 7, *new]}
    rounds = [{"prompts": asked, "sampling": sampling} for sampling in (GREEDY, biased)]
    drafted = {"method": "draft_model", "model": str(draft), "off_above": None}
    job = {"name": "draft", "engine": engine(extended, drafted), "rounds": rounds}
    free, restricted = run_engines(vllm, [job], tmp_path / "run")["draft"]
    model = AutoModelForCausalLM.from_pretrained(extended, dtype=torch.float32)
    assert_greedy(model, rounds[0], free)
    assert_greedy(model, rounds[1], restricted)
    assert any(token in new for ids in restricted["ids"] for token in ids)
    assert free["counters"]["accepted_tokens"] > 100


def sequence_probabilities(model: Path, prompt: list[int], *, vocabulary: int, length: int) -> torch.Tensor:
    """Returns the exact probability of every continuation, computed by transformers: (vocabulary ** length,)
    float64."""
    from transformers import AutoModelForCausalLM

    every = torch.cartesian_prod(*[torch.arange(vocabulary)] * length)
    loaded = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float64)
    ids = torch.cat([torch.tensor(prompt).expand(len(every), -1), every], dim=1)
    with torch.no_grad():
        logprobs = loaded(ids).logits[:, len(prompt) - 1 : -1].log_softmax(-1)
    probabilities = logprobs.gather(2, every[..., None]).squeeze(-1).sum(1).exp()
    assert probabilities.sum().item() == pytest.approx(1, abs=1e-6)
    return probabilities


def p_value(ids: list[list[int]], probabilities: torch.Tensor, vocabulary: int) -> float:
    """Returns the p-value of Pearson's chi-square test. Cells with an expected count below 5 are joined."""
    counts = Counter(sum(token * vocabulary**place for place, token in enumerate(reversed(found))) for found in ids)
    observed = torch.tensor([counts[cell] for cell in range(len(probabilities))], dtype=torch.float64)
    expected = probabilities * len(ids)
    rare = expected < 5
    observed, expected = (torch.cat([values[~rare], values[rare].sum()[None]]) for values in (observed, expected))
    statistic = ((observed - expected) ** 2 / expected.clamp(min=1e-12)).sum()
    degrees = torch.tensor(len(expected) - 1.0, dtype=torch.float64)
    return float(torch.special.gammaincc(degrees / 2, statistic / 2))


@pytest.mark.slow
def test_sampled_completions_have_the_models_distribution(vllm: VllmPrograms, tmp_path: Path) -> None:
    """Four tokens with a vocabulary of five: all 625 continuations, compared with their exact probabilities."""
    words = 5
    length = 4
    draws = 10_000
    tiny = {"hidden_size": 128, "vocab_size": words, "eos_token_id": None, "initializer_range": 0.2}
    target = build_tiny_model(tmp_path / "target", **tiny)
    draft = near_words(tmp_path, tiny)
    prompt = [1, 2, 3, 1, 2, 3, 1, 2]
    exact, other = (sequence_probabilities(m, prompt, vocabulary=words, length=length) for m in (target, draft))
    sampling = {"max_tokens": length, "temperature": 1, "ignore_eos": True, "detokenize": False}
    rounds = [{"prompts": [prompt] * draws, "sampling": sampling}]
    kinds: dict[str, Any] = {
        "ngram": {"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_min": 1, "off_above": None},
        "draft": {"method": "draft_model", "model": str(draft), "num_speculative_tokens": 3, "off_above": None},
        "suffix": SUFFIX,
    }
    options = {"max_num_seqs": 512, "skip_tokenizer_init": True, "seed": 7}
    jobs = [{"name": name, "engine": engine(target, kind, **options), "rounds": rounds} for name, kind in kinds.items()]
    answers = run_engines(vllm, jobs, tmp_path / "run")
    for name in kinds:
        [found] = answers[name]
        assert "error" not in found, found
        assert p_value(found["ids"], exact, words) > 1e-3, name
        assert p_value(found["ids"], other, words) < 1e-9, name  # the test does tell distributions apart
        assert 0.02 < found["counters"]["accepted_tokens"] / found["counters"]["draft_tokens"] < 0.98, name


def near_words(folder: Path, settings: dict[str, Any]) -> Path:
    """Creates a draft with the same vocabulary that often disagrees with the model."""
    from transformers import AutoModelForCausalLM

    draft = build_tiny_model(folder / "draft", **settings)
    model = AutoModelForCausalLM.from_pretrained(draft, dtype=torch.float32)
    torch.manual_seed(8)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += 0.3 * parameter.std().nan_to_num() * torch.randn_like(parameter)
    model.save_pretrained(draft)
    return draft
