"""Reward models: the loss, the score at the last token, saving and loading."""

import copy
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from raylm.config.objective import ObjectiveConfig
from raylm.config.shared import ModelConfig
from raylm.config.trainer import LoraConfig
from raylm.errors import ModelError
from raylm.exporting.checkpoint import export_checkpoint
from raylm.exporting.save import export_model
from raylm.models.load import build_meta_model, load_model
from raylm.models.lora.apply import add_lora
from raylm.models.lora.files import adopt_adapter_settings
from raylm.models.lora.load import continue_adapter
from raylm.models.prepare import prepare_model
from raylm.objectives.module import LossModule
from raylm.objectives.reward_model import RewardModelObjective, compute_sequence_scores
from raylm.runs.checkpoints.layout import list_checkpoints, read_meta
from raylm.runs.checkpoints.reader import SavedState
from raylm.runs.checkpoints.state import restore_weights
from raylm.runs.run_dir import RunDir
from raylm.training.resolve import resolve, resolve_with_tokenizer
from tests.support.tiny_model import CHATML
from tests.trainer.support import ONE_MICRO_BATCH, PairRows, make_config, run_in_process

pytestmark = pytest.mark.integration

CPU = torch.device("cpu")
ROWS = PairRows(12)


def _module(folder: Path, **settings: float) -> LossModule:
    config = ObjectiveConfig.model_validate({"name": "reward", **settings})
    return LossModule(
        load_model(ModelConfig(path=str(folder)), CPU, scores=True), RewardModelObjective(config.settings)
    )


def _scores(model: torch.nn.Module, row: int) -> list[torch.Tensor]:
    """Returns the score of each sequence, computed by transformers one at a time."""
    return [model(torch.from_numpy(ids).long()[None]).logits[0, 0] for ids, _ in ROWS.sides[row]]


def test_the_loss_is_bradley_terry_with_margin_and_centering(tiny_model_dir: Path) -> None:
    module = _module(tiny_model_dir, center_rewards_coefficient=0.1)
    torch.nn.init.normal_(module.model.score.weight, generator=torch.Generator().manual_seed(0))
    expected = torch.zeros(())
    for row in range(5):
        chosen, rejected = _scores(module.model, row)
        expected = expected - torch.log(torch.sigmoid(chosen - rejected - float(ROWS.margins[row])))
        expected = expected + 0.1 * (chosen + rejected) ** 2
    wanted = [parameter for _, parameter in module.named_trainable_parameters()]
    loss = module(ROWS.batch(range(5)))[0]
    torch.testing.assert_close(loss, expected, rtol=1e-5, atol=1e-5)
    found = torch.autograd.grad(loss, wanted)
    gradients = torch.autograd.grad(expected, wanted)
    for one, other in zip(found, gradients, strict=True):
        torch.testing.assert_close(one, other, rtol=1e-3, atol=float(other.abs().max()) * 1e-4)


def test_before_training_all_completions_are_equally_good(tiny_model_dir: Path) -> None:
    rows = PairRows(4)
    rows.margins[:] = 0
    loss = _module(tiny_model_dir)(rows.batch(range(4)))[0]
    assert loss.item() == pytest.approx(4 * math.log(2), abs=1e-6)


@pytest.mark.parametrize("method", ["full", "lora", "lisa", "qlora"])
def test_an_exported_reward_model_has_the_scores_of_the_trained_one(
    method: str, tiny_model_dir: Path, tmp_path: Path
) -> None:
    settings = ["objective.name=reward", f"training.method={method}", "export.dtype=fp32", "training.num_epochs=4"]
    settings += ["lisa.num_active_layers=1"] if method == "lisa" else []
    config = make_config(tiny_model_dir, tmp_path / "run", ONE_MICRO_BATCH, *settings)
    lines = run_in_process(config, ROWS)
    assert lines[-1]["train/accuracy"] > 0.7
    assert lines[-1]["train/loss"] < lines[0]["train/loss"]
    checkpoint = list_checkpoints(tmp_path / "run/checkpoints")[-1]
    model = prepare_model(load_model(config.model, CPU, scores=True), config)
    restore_weights(LossModule(model).named_trainable_parameters(), SavedState(checkpoint, read_meta(checkpoint)))
    with torch.no_grad():
        expected = LossModule(model).eval()
        with expected.override_objective(compute_sequence_scores):
            scores = expected(ROWS.batch(range(5)))
    assert scores.abs().min() > 0
    result = export_checkpoint(config, RunDir(tmp_path / "run"), checkpoint)
    loaded, report = AutoModelForSequenceClassification.from_pretrained(result.export_dir, output_loading_info=True)
    assert not any(report.values())
    with torch.no_grad():
        found = torch.stack([score for row in range(5) for score in _scores(loaded, row)])
    torch.testing.assert_close(found, scores, rtol=1e-4, atol=1e-5)
    again = load_model(ModelConfig(path=result.export_dir), CPU, scores=True)  # to continue its training
    torch.testing.assert_close(again.score.weight, loaded.score.weight)


def test_a_classifier_is_no_reward_model(tiny_model_dir: Path, tmp_path: Path) -> None:
    AutoModelForSequenceClassification.from_pretrained(tiny_model_dir, num_labels=3).save_pretrained(tmp_path / "m")
    with pytest.raises(ModelError, match="is a classifier with 3 labels"):
        load_model(ModelConfig(path=str(tmp_path / "m")), CPU, scores=True)


def test_architectures_without_a_classifier_are_named(vision_model_dir: Path) -> None:
    with pytest.raises(ModelError, match="cannot become a reward model: Transformers has no classifier for idefics3"):
        build_meta_model(ModelConfig(path=str(vision_model_dir)), scores=True)


def test_adapters_of_reward_models_and_language_models_are_kept_apart(tiny_model_dir: Path, tmp_path: Path) -> None:
    section = LoraConfig(rank=2)
    model = ModelConfig(path=str(tiny_model_dir))
    for scores in (False, True):
        adapter = tmp_path / str(scores)
        add_lora(load_model(model, CPU, scores=scores), section, seed=0).save_pretrained(adapter)
        adopted = adopt_adapter_settings(LoraConfig(adapter=str(adapter)))
        assert continue_adapter(load_model(model, CPU, scores=scores), adopted)
        with pytest.raises(ModelError, match=r"is an adapter for a .* model, but the run trains a"):
            continue_adapter(load_model(model, CPU, scores=not scores), adopted)


def test_a_reward_model_has_no_output_layer_to_train(tiny_model_dir: Path, write_dataset: Any, tmp_path: Path) -> None:
    load_model(ModelConfig(path=str(tiny_model_dir)), CPU, scores=True).save_pretrained(tmp_path / "scorer")
    AutoTokenizer.from_pretrained(tiny_model_dir).save_pretrained(tmp_path / "scorer")
    config = make_config(tmp_path / "scorer", tmp_path / "run", f"data.train={write_dataset([('a', 'b')])}")
    with pytest.raises(ModelError, match="is a reward model, which has no output layer"):
        resolve_with_tokenizer(resolve(config))


def test_padding_never_changes_the_score_of_an_exported_model(
    tokenizer: Any, tiny_model_dir: Path, tmp_path: Path
) -> None:
    """transformers uses the score of the last token that is not padding."""
    for number, (template, padding) in enumerate(
        ((CHATML, "<|im_end|>"), (CHATML.replace("<|im_end|>\n", "<|im_end|>"), None))
    ):
        own = copy.deepcopy(tokenizer)
        own.pad_token = "<|im_end|>"
        own.chat_template = template
        scorer = load_model(ModelConfig(path=str(tiny_model_dir)), CPU, scores=True)
        export_model(scorer, own, tmp_path / str(number), dtype=torch.float32, end_tokens=[])
        expected = None if padding is None else own.convert_tokens_to_ids(padding)
        assert (
            AutoModelForSequenceClassification.from_pretrained(tmp_path / str(number)).config.pad_token_id == expected
        )
