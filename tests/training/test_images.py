"""Training with images: packing, resuming, and the parts of a vision-language model that are trained."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from transformers import AutoModelForImageTextToText, AutoProcessor

import raylm
from examples.vision.tiny import write_data
from raylm.config.data import DataConfig
from raylm.config.shared import ModelConfig
from raylm.data.batching.batch import append_sequences, collate
from raylm.data.batching.prefetch import BatchReader
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import list_files
from raylm.data.tokenization.raw_tables import read_files
from raylm.data.tokenization.source import TokenizerSource
from raylm.engines.vllm_engine import make_engine_environment
from raylm.errors import ModelError
from raylm.models.load import load_model
from raylm.objectives.module import LossModule
from tests.support.probe import start_probe
from tests.support.published_models import Published
from tests.support.ranks import Ranks, train_rank
from tests.support.vllm_programs import VllmPrograms
from tests.trainer.support import CPU, load_module, make_config, read_checkpoint, run_in_process
from tests.training.picture_rows import PictureRows

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def rows(vision_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> PictureRows:
    return PictureRows(vision_model_dir, tmp_path_factory.mktemp("pictures"))


@pytest.mark.parametrize("attention", ["segments", "sdpa", "eager"])
def test_packed_rows_equal_rows_alone(vision_model_dir: Path, rows: PictureRows, attention: str) -> None:
    section = ModelConfig(path=str(vision_model_dir), attention=attention)
    module = LossModule(load_model(section, CPU)).eval()
    start_probe(module).check_attention(packing=True)
    chosen = [0, 17, 1, 2, 18, 3]
    with torch.no_grad():
        alone = torch.cat([module.compute_hidden_states(module.model, rows.batch([row])) for row in chosen])
        packed = module.compute_hidden_states(module.model, rows.batch(chosen))
        torch.testing.assert_close(packed, alone, atol=1e-5, rtol=0)
        batch = rows.batch(chosen)
        black = replace(batch, images={**batch.images, "pixel_values": batch.images["pixel_values"] * 0 - 1})
        assert (module.compute_hidden_states(module.model, black) - packed).abs().max() > 0.1


def test_only_steps_without_images_share_prefixes(vision_model_dir: Path, rows: PictureRows, tmp_path: Path) -> None:
    """Different images have the same tokens. The last four rows have none."""
    settings = ("training.global_batch_size=4", "data.shuffle=false", "training.num_epochs=1")
    shared, plain = (
        run_in_process(make_config(vision_model_dir, tmp_path / name, *settings, f"model.attention={name}"), rows)
        for name in ("segments", "eager")
    )
    assert [line["train/computed_tokens"] < line["train/tokens"] for line in shared] == [False] * 4 + [True]
    assert [line["train/loss"] for line in shared] == pytest.approx([line["train/loss"] for line in plain], rel=1e-4)


def test_a_resumed_run_is_equal_bit_for_bit(vision_model_dir: Path, rows: PictureRows, tmp_path: Path) -> None:
    options = ("checkpoint.interval_steps=1", "training.micro_batch_tokens=128")
    whole = make_config(vision_model_dir, tmp_path / "whole", *options)
    lines = run_in_process(whole, rows)
    last = max((tmp_path / "whole" / "checkpoints").glob("step-*"))
    resumed = make_config(vision_model_dir, tmp_path / "resumed", *options)
    run_in_process(resumed, rows, stop_after=2)
    start = tmp_path / "resumed" / "checkpoints" / "step-00000002"
    run_in_process(resumed, rows, start_from=start, start=2)
    expected, found = (read_checkpoint(path) for path in (last, tmp_path / "resumed" / "checkpoints" / last.name))
    assert len(lines) > 3
    assert expected.keys() == found.keys()
    assert all(torch.equal(expected[name], found[name]) for name in expected)


@pytest.mark.slow  # the gradients are tested below
@pytest.mark.parametrize(
    "strategy", [["ddp"], ["fsdp"], *(["deepspeed", f"deepspeed.stage={n}"] for n in (2, 3))], ids="-".join
)
def test_ranks_without_images_take_part(
    pool: Ranks, vision_model_dir: Path, rows: PictureRows, tmp_path: Path, strategy: list[str]
) -> None:
    """Two ranks take the steps of one process, also if only one of them has an image."""
    options = ["training.vision_tower=true", "training.global_batch_size=2"]
    options += ["training.num_epochs=1"]
    alone = run_in_process(make_config(vision_model_dir, tmp_path / "alone", *options), rows)
    options += [f"training.strategy={strategy[0]}", *strategy[1:], "cluster.num_workers=2"]
    lines = pool.run(2, train_rank, make_config(vision_model_dir, tmp_path / "ranks", *options), rows)[0]
    expected, found = ([line["train/loss"] for line in run if "train/loss" in line] for run in (alone, lines))
    assert len(expected) == 10
    np.testing.assert_allclose(found, expected, rtol=1e-5)


def test_an_evaluation_has_the_loss_of_training(vision_model_dir: Path, tmp_path: Path) -> None:
    rows = PictureRows(vision_model_dir, tmp_path)
    config = {"model": str(vision_model_dir), "data": str(tmp_path / "questions-0.jsonl")}
    result = raylm.evaluate(config, {"output": str(tmp_path / "evaluation"), "precision": "fp32"})
    (evaluated,) = (one.scores["model"].value for one in result.results if one.metric == "loss")
    batch = rows.batch(range(len(rows.ids)))
    with torch.no_grad():
        loss = LossModule(load_model(ModelConfig(path=str(vision_model_dir)), CPU)).eval()(batch)[0]
    assert evaluated == pytest.approx(float(loss) / batch.loss_tokens, rel=1e-5)


@pytest.mark.parametrize(
    ("options", "trained"),
    [
        ((), {"connector", "text_model"}),
        (("training.vision_tower=true",), {"vision_model", "connector", "text_model"}),
        (("training.method=lora",), {"text_model"}),
        (("training.method=qlora",), {"text_model"}),
        (("training.method=lora", "training.vision_tower=true"), {"vision_model", "connector", "text_model"}),
        (("training.freeze=[text_model,lm_head]",), {"connector"}),
    ],
)
def test_trained_parts(vision_model_dir: Path, tmp_path: Path, options: tuple[str, ...], trained: set[str]) -> None:
    module = load_module(make_config(vision_model_dir, tmp_path, *options), CPU, "fp32")
    names = [name for name, _ in module.named_trainable_parameters() if "lm_head" not in name]
    assert {part for part in ("vision_model", "connector", "text_model") if any(part in n for n in names)} == trained


@pytest.mark.parametrize(("method", "trains_tower"), [("full", False), ("full", True), ("lisa", False), ("lora", True)])
def test_an_audio_tower_is_never_trained(method: str, trains_tower: bool, published: Published, tmp_path: Path) -> None:
    settings = (f"training.method={method}", f"training.vision_tower={trains_tower}")
    module = load_module(make_config(published("gemma4_e"), tmp_path, *settings), CPU, "fp32")
    assert any("audio_tower" in name for name, _ in module.named_parameters())
    trained = " ".join(name for name, _ in module.named_trainable_parameters())
    assert "audio" not in trained
    assert "embed_vision" in trained
    assert ("vision_tower" in trained) == trains_tower


def test_images_for_gemma_4_are_refused_when_rows_are_tokenized(published: Published, tmp_path: Path) -> None:
    source = TokenizerSource(str(published("gemma4_e")), "gemma")

    def count_rows(data: Path) -> int:
        section = DataConfig(train=str(data), template="chatml")
        files = list_files(section.train)
        rows = FileDataset(tuple(files), section, model=source).row_tokenizer
        return sum(len(rows.tokenize(raw)) for raw in read_files([0], files, section))

    assert count_rows(Path(__file__).parents[2] / "examples/data/identity_eval.json") > 0
    with pytest.raises(ModelError, match="gemma: raylm cannot train or score gemma4 models on images"):
        count_rows(write_data(tmp_path, 2))


def test_batches_without_images_give_the_projector_a_gradient(vision_model_dir: Path, tmp_path: Path) -> None:
    """Otherwise, ranks that have images would wait for the gradients of the others."""
    module = load_module(make_config(vision_model_dir, tmp_path), CPU, "fp32")
    module(collate([np.arange(10, 20, dtype=np.int32)], [np.ones(10, bool)])).backward()
    for name, parameter in module.named_trainable_parameters():
        assert parameter.grad is not None, name
        assert ("connector" in name) == (not parameter.grad.any()), name


def test_with_a_blank_image_gradients_have_the_order_of_a_batch_with_images(
    vision_model_dir: Path, rows: PictureRows, tmp_path: Path
) -> None:
    """DeepSpeed sums gradients of different ranks in this order."""
    module = load_module(make_config(vision_model_dir, tmp_path, "training.vision_tower=true"), CPU, "fp32")
    order: list[str] = []
    for name, parameter in module.named_trainable_parameters():
        parameter.register_post_accumulate_grad_hook(lambda _, name=name: order.append(name))
    module(rows.batch([0])).backward()
    expected = order.copy()
    text = rows.batch([17])
    module.zero_grad()
    order.clear()
    states = module.compute_hidden_states(module.model, text)
    text = append_sequences(text, BatchReader(ModelConfig(path=str(vision_model_dir))).make_blank_image_batch())
    torch.testing.assert_close(module.compute_hidden_states(module.model, text)[: len(states)], states)
    module(text).backward()
    assert order == expected
    assert not any(
        parameter.grad.any() for name, parameter in module.named_trainable_parameters() if "vision_model" in name
    )


ASK_VLLM = """
import json, sys
from vllm import SamplingParams
from raylm.data.formats.images import as_data_url
from raylm.engines.vllm_engine import load_engine

model, image, question = sys.argv[1:]
engine = load_engine(model, dtype="float32", max_model_len=128, seed=0, use_gpu=False)
parts = [{"type": "image_url", "image_url": {"url": as_data_url(image)}}, {"type": "text", "text": question}]
params = SamplingParams(temperature=0, max_tokens=4, logprobs=0, ignore_eos=True)
[output] = engine.chat([{"role": "user", "content": parts}], params, use_tqdm=False)
[completion] = output.outputs
log_probs = [position[token].logprob for token, position in zip(completion.token_ids, completion.logprobs)]
print("RESULT", json.dumps([list(completion.token_ids), log_probs]))
"""


@pytest.mark.slow
def test_vllm_and_transformers_agree_on_a_trained_export(
    vision_model_dir: Path, rows: PictureRows, vllm: VllmPrograms, tmp_path: Path
) -> None:
    settings = ("training.vision_tower=true", "training.max_steps=2", "optimizer.learning_rate=1e-3")
    run_in_process(make_config(vision_model_dir, tmp_path / "run", *settings, "export.enabled=true"), rows)
    export = tmp_path / "run/export"
    question = "What color is this?"
    Image.new("RGB", (32, 32), "red").save(tmp_path / "red.png")
    variables = make_engine_environment(1.0, {}, use_gpu=False)
    log = vllm.run(ASK_VLLM, tmp_path, str(export), str(tmp_path / "red.png"), question, **variables)
    tokens, log_probs = json.loads(log.rpartition("RESULT ")[2].splitlines()[0])

    def score_with_transformers(folder: Path, color: str) -> list[float]:
        model = AutoModelForImageTextToText.from_pretrained(folder, dtype=torch.float32)
        processor = AutoProcessor.from_pretrained(folder)
        parts = [{"type": "image"}, {"type": "text", "text": question}]
        text = processor.apply_chat_template([{"role": "user", "content": parts}], add_generation_prompt=True)
        inputs = processor(text=[text], images=[[Image.new("RGB", (32, 32), color)]], return_tensors="pt")
        ids = torch.cat([inputs["input_ids"], torch.tensor([tokens[:-1]])], dim=1)
        logits = model(ids, pixel_values=inputs["pixel_values"]).logits[0, -len(tokens) :]
        return logits.log_softmax(-1)[range(len(tokens)), tokens].tolist()

    served = pytest.approx(log_probs, abs=1e-4)
    assert score_with_transformers(export, "red") == served
    assert score_with_transformers(export, "blue") != served
    assert score_with_transformers(vision_model_dir, "red") != served
