"""Reward models give the same scores as unpadded forward passes in plain Transformers."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from tokenizers.processors import TemplateProcessing
from transformers import AutoConfig, AutoModelForSequenceClassification

from raylm.config.data import DataConfig
from raylm.config.rollout import RewardConfig
from raylm.config.score import ScoreConfig
from raylm.data.detection.resolve import SourceFile
from raylm.data.files.readers import RawRow
from raylm.inference.score import _check_model
from raylm.inference.score_stage import BatchScorer
from raylm.objectives.reward_scoring import RewardModel
from raylm.objectives.roles import make_reward_model_use
from raylm.rollouts.groups import RolloutGroup
from raylm.rollouts.model_scorer import ModelScorer
from tests.support.tiny_model import build_tokenizer

CONTEXT = 48
PROMPT = "The film was"
COMPLETIONS = [" good", " long and very dull!", "", " fine."]
FAMILIES = {
    "bert": {},
    "distilbert": {"hidden_dim": 16},
    "deberta-v2": {},
    "roberta": {"max_position_embeddings": CONTEXT + 2},
    "gpt2": {},
    "gpt_neo": {"attention_types": [[["global"], 1]], "num_layers": 1},
    "llama": {},
}


def build_classifier(folder: Path, family: str, **entries: object) -> Callable[[str], torch.Tensor]:
    """Saves a tiny classifier without a chat template, and returns a function from a text to its logits."""
    tokenizer = build_tokenizer()
    tokenizer.chat_template = None
    tokenizer.pad_token = None
    tokenizer.model_max_length = CONTEXT
    if "bert" in family:
        mark = tokenizer.eos_token
        processor = TemplateProcessing(single=f"{mark} $A {mark}", special_tokens=[(mark, tokenizer.eos_token_id)])
        tokenizer.backend_tokenizer.post_processor = processor
    tokenizer.save_pretrained(folder)
    tokenizer.truncation_side = "left"
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    options = {"max_position_embeddings": CONTEXT, "num_labels": 1, **sizes, **FAMILIES[family], **entries}
    config = AutoConfig.for_model(family, vocab_size=len(tokenizer), initializer_range=0.3, **options)
    torch.manual_seed(0)
    model = AutoModelForSequenceClassification.from_config(config)
    model.bfloat16().save_pretrained(folder)
    model = AutoModelForSequenceClassification.from_pretrained(folder, dtype=torch.float32).requires_grad_(False)
    return lambda text: model(torch.tensor([tokenizer.encode(text, truncation=True)])).logits[0]


def rate(folder: Path, completions: list[str], label: str | None = None, prompt: object = PROMPT) -> list[float]:
    scorer = ModelScorer(RewardConfig(path=str(folder), label=label), use_gpu=False)
    return [score.reward for score in scorer.score(RolloutGroup(json.dumps({"prompt": prompt}), completions))]


@pytest.fixture(autouse=True)
def without_native_bf16(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.objectives.reward_scoring.has_native_bf16", lambda device: False)


@pytest.mark.parametrize("family", FAMILIES)
def test_scores_match_and_long_rollouts_keep_their_end(
    family: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    forward = build_classifier(tmp_path, family)
    completions = [*COMPLETIONS, " z" * 60 + " good", " z" * 60 + " bad"]
    expected = [float(forward(PROMPT + text)) for text in completions]
    assert rate(tmp_path, completions) == pytest.approx(expected, abs=1e-4)
    assert [record.name for record in caplog.records].count(ModelScorer.__module__) == 1


@pytest.mark.parametrize("problem_type", [None, "multi_label_classification"])
def test_a_label_gives_its_probability_in_rollouts_and_in_score(problem_type: str | None, tmp_path: Path) -> None:
    logits = build_classifier(tmp_path, "distilbert", num_labels=3, problem_type=problem_type)(PROMPT + " good")
    expected = pytest.approx([float((logits.sigmoid() if problem_type else logits.softmax(0))[1])], abs=1e-4)
    assert rate(tmp_path, [" good"], "LABEL_1") == expected
    config = ScoreConfig(model=str(tmp_path), data="none", label="LABEL_1")
    stage = BatchScorer(config, _check_model(config), [SourceFile("rows.jsonl")], use_gpu=False)
    row = json.dumps({"prompt": PROMPT, "completion": " good", "finish_reason": "stop"})
    sequences = stage._tokenize_row(0, RawRow(index=0, line=1, text=row, format="auto"))
    assert stage._model.score(sequences) == expected


def test_messages_are_joined_without_a_template(tmp_path: Path) -> None:
    expected = float(build_classifier(tmp_path, "gpt2")("Who?\n\nMe."))
    assert rate(tmp_path, ["Me."], prompt=[{"role": "user", "content": "Who?"}]) == pytest.approx([expected], abs=1e-4)


@pytest.mark.parametrize("family", ["deberta-v2", "distilbert", "llama"])
def test_bf16_does_not_round_scores(family: str, tmp_path: Path) -> None:
    forward = build_classifier(tmp_path, family)
    use = make_reward_model_use(RewardConfig(path=str(tmp_path)))
    model = RewardModel(use, DataConfig(train="none"), [], torch.device("cpu"), "bf16")
    texts = [PROMPT + text for text in COMPLETIONS]
    scores = model.score([model.tokenizer.encode(text) for text in texts])
    assert scores == pytest.approx([float(forward(text)) for text in texts], abs=0.2)
    assert scores != torch.tensor(scores).bfloat16().tolist()
