"""The commands of docs/from-lmflow.md that prepare data, train or change weights have the effect that they name."""

import itertools
import json
import re
from collections import Counter
from pathlib import Path

import pytest
import torch
import yaml
from pyarrow import feather
from torch.nn.modules.module import register_module_forward_pre_hook
from transformers import AutoTokenizer

from raylm.runs.events import read_events
from raylm.runs.metrics import read_metrics
from tests.e2e.lmflow.folder import ANSWERS, CHINESE, GALACTICA, LLAMA_2, LLAMA_3, NUM_LAYERS
from tests.e2e.lmflow.readme import TEMPLATES, read_optimizers
from tests.e2e.lmflow.shell import Shell, covers, load_model
from tests.serving.lora.support import merged_model

pytestmark = pytest.mark.slow

FULL = "run_finetune.sh"
LORA = "run_finetune_with_lora.sh --conversation_template llama2"
REWARD = "run_reward_modeling.sh"
EXTEND = "vocab_extension: train_tokenizer.sh, merge_tokenizer.sh"


def read_series(run: Path, metric: str = "train/loss") -> list[float]:
    return [line[metric] for line in read_metrics(run) if metric in line]


def read_log(run: Path) -> str:
    return "\n".join(event.get("info", "") for event in read_events(run))


def compute_changes(run: Path, base: str) -> dict[str, torch.Tensor]:
    """Returns the differences between the exported weights and those of the base, without those that are zero."""
    before = load_model(base).state_dict()
    after = load_model(run / "export").state_dict()
    return {name: after[name] - before[name] for name in before if not torch.equal(after[name], before[name])}


def complete(model: Path, question: str) -> tuple[str, str]:
    """Returns the prompt in the model's own template, and its greedy completion, both with control tokens."""
    tokenizer = AutoTokenizer.from_pretrained(model)
    prompt = tokenizer.apply_chat_template([{"role": "user", "content": question}], add_generation_prompt=True)
    prompt_ids = prompt["input_ids"]
    (ids,) = load_model(model).generate(torch.tensor([prompt_ids]), max_new_tokens=20)
    return tokenizer.decode(prompt_ids), tokenizer.decode(ids[len(prompt_ids) :])


@covers("--report_to wandb")
def test_wandb_gets_the_metrics(shell: Shell, command: str) -> None:
    run = shell.train(command, "metrics.wandb.mode=offline", "training.max_steps=2")
    (file,) = run.glob("wandb/**/offline-run-*/*.wandb")
    assert b"train/loss" in file.read_bytes()


@covers("--report_to none")
def test_no_tracker_gets_the_metrics(shell: Shell, command: str) -> None:
    trackers = {"tensorboard", "wandb"}
    assert {path.name for path in shell.train(command, "training.max_steps=2").iterdir()} & trackers == set()
    assert {path.name for path in shell.train(FULL).iterdir()} & trackers == {"tensorboard"}


@covers("the list of conversation templates")
def test_the_list_has_all_templates_of_lmflow(shell: Shell, command: str) -> None:
    assert set(TEMPLATES) <= set(re.findall(r"\w+", shell.run(command)))


@covers("--conversation_template: preview a row and its trained tokens")
def test_each_template_trains_the_answer_and_not_the_question(shell: Shell, command: str) -> None:
    assert "<|start_header_id|>user<|end_header_id|>" in shell.run(command)
    for template in TEMPLATES:
        (row,) = json.loads(shell.run(command, f"data.template={template}", "--json"))
        trained = "".join(text for _, text, has_loss in row["tokens"] if has_loss)
        masked = "".join(text for _, text, has_loss in row["tokens"] if not has_loss)
        end_of_thinking = "</think>\n\n" if template.startswith("deepseek_r1") else ""
        assert trained.lstrip().startswith(end_of_thinking + ANSWERS["who are you?"]), template
        assert "who are you?" in masked, template


@covers(FULL)
def test_full_fine_tuning_changes_all_weights_and_teaches_the_answers(shell: Shell, command: str) -> None:
    run = shell.train(command)
    assert set(compute_changes(run, "gpt2")) == set(load_model("gpt2").state_dict())
    for question, answer in ANSWERS.items():
        prompt = f"<|endoftext|>User: {question}\n\nAssistant:\n"
        assert complete(run / "export", question) == (prompt, f"{answer}<|im_end|>")


@covers("run_finetune.sh --conversation_template llama3")
def test_the_exported_model_has_the_template_and_stops_at_its_end_token(shell: Shell, command: str) -> None:
    assert AutoTokenizer.from_pretrained(LLAMA_3).chat_template is None
    assert complete(shell.train(command) / "export", "hello") == (
        "<|begin_of_text|><|start_header_id|>user<|end_header_id|>\n\nhello<|eot_id|>"
        "<|start_header_id|>assistant<|end_header_id|>\n\n",
        "hello world<|eot_id|>",
    )


@covers("run_finetune_with_lisa.sh")
def test_lisa_changes_only_the_block_of_each_interval(shell: Shell, command: str) -> None:
    run = shell.train(command)
    blocks = dict(re.findall(r"step (\d+): LISA trains blocks (.*)", read_log(run)))
    assert list(blocks) == ["1", "21"]
    assert set(re.findall(r"layers\.(\d+)", " ".join(compute_changes(run, LLAMA_2)))) == set(blocks.values())


@covers("run_finetune_with_lora.sh", LORA)
def test_lora_changes_the_matrices_of_the_blocks_by_rank_8(shell: Shell, command: str) -> None:
    base = LLAMA_2 if command == LORA else GALACTICA
    run = shell.train(command)
    changes = compute_changes(run, base)
    assert all(".layers." in name for name in changes)
    assert {int(torch.linalg.matrix_rank(change, atol=1e-6)) for change in changes.values()} == {8}
    merged_by_peft = merged_model(Path(base), run / "adapter")
    torch.testing.assert_close(load_model(run / "export").state_dict(), merged_by_peft.state_dict())


@covers("run_finetune_with_qlora.sh")
def test_qlora_trains_adapters_on_rounded_weights(shell: Shell, command: str) -> None:
    """A new adapter has no effect, so only the quantization can change the first loss."""
    run = shell.train(command)
    losses = read_series(run)
    unrounded = shell.train(command, "training.method=lora", "training.max_steps=1", "output=output_models/unrounded")
    assert 1e-3 < abs(losses[0] - read_series(unrounded)[0]) < 0.3
    assert max(losses[-3:]) < losses[0]
    assert json.loads((run / "adapter/adapter_config.json").read_text())["r"] == 8


@covers("run_merge_lora.sh")
def test_an_adapter_of_peft_is_merged_as_by_peft(shell: Shell, command: str) -> None:
    shell.run(command)
    expected = merged_model(Path("Qwen/Qwen1.5-1.8B"), Path("output_models/lora"))
    torch.testing.assert_close(load_model("output_models/lora_merged").state_dict(), expected.state_dict())


@covers("--gradient_checkpointing")
def test_gradient_checkpointing_computes_each_block_again(shell: Shell, command: str) -> None:
    def count_passes(*settings: str) -> int:
        calls: list[tuple[str, bool]] = []
        with register_module_forward_pre_hook(lambda module, _: calls.append((type(module).__name__, module.training))):
            shell.train(command, "training.max_steps=1", *settings)
        return Counter(calls)["GPT2MLP", True]

    without = count_passes("training.gradient_checkpointing=false", "output=output_models/no_checkpointing")
    assert count_passes() - without == NUM_LAYERS  # the step's two examples share one micro-batch


@covers("DeepSpeed ZeRO-3 offload")
def test_two_workers_with_zero_3_have_the_losses_of_one_process(shell: Shell, command: str) -> None:
    run = shell.train(command)
    assert "DeepSpeed ZeRO-3" in read_log(run)
    settings = yaml.safe_load((run / "config.yaml").read_text())["deepspeed"]
    assert (settings["offload_optimizer"], settings["offload_param"]) == (True, False)
    assert len(list(run.glob("checkpoints/*/state-*-of-00002.safetensors"))) == 2
    assert read_series(run) == pytest.approx(read_series(shell.train(FULL)), abs=0.01)


@covers(
    "linear position interpolation: --do_rope_scaling --rope_pi_ratio 4",
    "NTK scaling: --do_rope_scaling --rope_ntk_ratio 4",
)
def test_the_rotary_frequencies_are_scaled_in_the_training_and_in_the_export(shell: Shell, command: str) -> None:
    run = shell.train(command, "training.max_steps=1")
    model = load_model(run / "export")
    ratios = load_model(LLAMA_2).model.rotary_emb.inv_freq / model.model.rotary_emb.inv_freq
    assert ratios[[0, -1]].tolist() == pytest.approx([4, 4] if command.startswith("linear") else [1, 4])
    assert read_series(run)[0] != pytest.approx(read_series(shell.train(LORA))[0], abs=1e-4)


@covers(EXTEND)
def test_the_extended_tokenizer_needs_fewer_tokens_for_the_corpus(shell: Shell, command: str) -> None:
    shell.run(command)
    tokenizer = AutoTokenizer.from_pretrained("output_models/extended")
    ids = tokenizer.encode(CHINESE)
    assert len(ids) < len(AutoTokenizer.from_pretrained(LLAMA_2).encode(CHINESE)) / 3
    assert tokenizer.decode(ids) == CHINESE
    assert load_model("output_models/extended").config.vocab_size >= len(tokenizer)


@covers("training the new tokens")
def test_only_the_rows_of_new_tokens_are_trained(shell: Shell, command: str) -> None:
    shell.run(EXTEND)
    changes = compute_changes(shell.train(command), "output_models/extended")
    assert set(changes) == {"model.embed_tokens.weight", "lm_head.weight"}
    assert not any(change[: load_model(LLAMA_2).config.vocab_size].any() for change in changes.values())


@covers("run_finetune_with_custom_optim.sh")
def test_lion_moves_each_weight_by_the_learning_rate(shell: Shell, command: str) -> None:
    """Its update is a sign. Biases have no weight decay."""
    changes = compute_changes(shell.train(command, "training.max_steps=2"), "gpt2")
    steps = changes["transformer.ln_f.bias"] / 3e-3
    assert set(steps.abs().round(decimals=3).tolist()) == {0, 2}


@covers("run_finetune_with_custom_optim.sh")
def test_each_optimizer_of_lmflow_gives_other_weights(shell: Shell, command: str) -> None:
    """tests/optim compares each with its reference."""
    weights = {}
    for name in read_optimizers():
        run = shell.train(command, f"optimizer.name={name}", "training.max_steps=2", f"output=optimizers/{name}")
        weights[name] = torch.nn.utils.parameters_to_vector(load_model(run / "export").parameters())
        assert weights[name].isfinite().all(), name
    weights["none"] = torch.nn.utils.parameters_to_vector(load_model("gpt2").parameters())
    assert [pair for pair in itertools.combinations(weights, 2) if torch.equal(*map(weights.get, pair))] == []


@covers(REWARD, "run_dpo_align.sh")
def test_the_chosen_completions_get_the_higher_reward(shell: Shell, command: str) -> None:
    run = shell.train(command)
    margins = read_series(run, "train/rewards/margins")
    assert margins[-1] > margins[0] + 0.1
    (architecture,) = json.loads((run / "export/config.json").read_text())["architectures"]
    assert architecture == ("GPT2ForSequenceClassification" if command == REWARD else "GPT2LMHeadModel")


@covers("run_rm_inference.sh")
def test_the_reward_model_scores_the_chosen_completions_higher(shell: Shell, command: str) -> None:
    shell.run(REWARD)
    shell.run(command)
    scores = [json.loads(line)["scores"] for line in Path("scores.jsonl").read_text().splitlines()]
    assert [chosen > rejected for chosen, rejected in scores] == [True] * 12


@covers("run_raft_align.sh")
@pytest.mark.needs_vllm
def test_raft_trains_on_the_best_completion_of_each_prompt(shell: Shell, command: str) -> None:
    shell.run(REWARD)
    run = shell.train(command, "training.max_steps=1")
    (file,) = run.glob("rollouts/*.feather")
    rollouts = feather.read_table(file).to_pylist()
    assert Counter(rollout["group"] for rollout in rollouts) == {0: 8, 1: 8}
    model = load_model("gpt2")
    losses = []
    for group in (0, 1):
        best = max((row for row in rollouts if row["group"] == group), key=lambda row: row["reward"])
        ids = torch.tensor([best["prompt_ids"] + best["completion_ids"]])
        logits = model(ids).logits[0, len(best["prompt_ids"]) - 1 : -1]
        losses.append(torch.nn.functional.cross_entropy(logits, torch.tensor(best["completion_ids"]), reduction="none"))
    num_tokens = sum(len(row["completion_ids"]) for row in rollouts)  # the other completions count with a loss of 0
    assert read_series(run) == pytest.approx([torch.cat(losses).sum().item() / num_tokens], abs=1e-4)
