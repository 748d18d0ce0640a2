"""What a run is compared with by default, and on which rows."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.cli import main
from raylm.config.evaluation import EvaluateConfig
from raylm.errors import ModelError
from raylm.evaluation.measuring.candidates import locate_models
from raylm.models.files.folder import read_json
from tests.data.support import write_rows
from tests.support import in_process
from tests.support.settings import PLAIN_FULL
from tests.support.stages import configure_dpo, configure_sft

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def runs(tiny_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Has `base`, `sft`, and `dpo`, which continues the adapter of `sft` and holds out some pairs."""
    folder = tmp_path_factory.mktemp("candidates")
    base = shutil.copytree(tiny_model_dir, folder / "base")
    in_process.train(configure_sft(base, folder / "sft"))
    in_process.train(configure_dpo(base, folder / "dpo"), [f"lora.adapter={folder}/sft", "data.eval_ratio=0.4"])
    return folder


def locate_others(model: Path, **settings: Any) -> list[tuple[str, str | None]]:
    *others, _ = locate_models(EvaluateConfig(model=str(model), **settings))
    return [(plan.config.model, plan.config.adapter) for plan in others]


def test_the_default_is_what_training_started_from(runs: Path) -> None:
    base = str(runs / "base")
    assert locate_others(runs / "sft") == locate_others(runs / "sft/adapter") == [(base, None)]
    assert locate_others(runs / "dpo") == [(base, f"{runs}/sft/adapter")]
    assert locate_others(runs / "sft", against=None) == locate_others(runs / "base") == []
    for against in ("auto", base):
        assert locate_others(runs / "base", adapter=str(runs / "dpo"), against=against) == [(base, None)]


@pytest.mark.parametrize("base", ["/deleted", "http://127.0.0.1:1/v1"])
def test_a_base_that_is_gone_or_a_server_is_left_out(runs: Path, tmp_path: Path, base: str) -> None:
    attempts = shutil.copytree(runs / "sft", tmp_path / "sft") / "attempts.jsonl"
    attempts.write_text(attempts.read_text().replace(str(runs / "base"), base))
    assert locate_others(attempts.parent) == []
    assert main(["evaluate", str(attempts.parent), f"data={runs}/chats.jsonl", "--fail-if", "worse"]) == 2


def test_a_reward_model_is_not_compared_with_a_language_model(runs: Path, tmp_path: Path) -> None:
    file = shutil.copytree(runs / "sft", tmp_path / "reward") / "export/config.json"
    file.write_text(json.dumps(read_json(file) | {"architectures": ["LlamaForSequenceClassification"]}))
    assert locate_others(tmp_path / "reward") == []


def test_held_out_pairs_score_like_the_original_rows(runs: Path, tmp_path: Path) -> None:
    held_out = raylm.evaluate(runs / "dpo", output=tmp_path, precision="fp32")
    assert (list(held_out.folders), held_out.results[0].metric) == (["sft", "dpo"], "accuracy")
    merged = raylm.evaluate(runs / "sft", data=runs / "pairs.jsonl", against=None, output=tmp_path, precision="fp32")
    expected = merged.rows_dataframe.set_index("prompt")["log_likelihoods"]
    for row in held_out.rows_dataframe.query("model == 'sft'").itertuples():
        assert row.log_likelihoods == pytest.approx(expected[row.prompt], abs=1e-3)


def test_a_run_is_compared_with_its_own_revision(runs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    commit = "b" * 40
    shutil.copytree(runs / "base", tmp_path / "models--org--base/snapshots" / commit)
    file = shutil.copytree(runs / "sft", tmp_path / "sft") / "attempts.jsonl"
    attempt = read_json(file)
    attempt["settings"]["model"] |= {"path": "org/base", "revision": commit}
    file.write_text(json.dumps(attempt) + "\n")
    old, _ = locate_models(EvaluateConfig(model=str(file.parent)))
    assert (old.config.model, old.config.revision) == ("org/base", commit)
    shutil.rmtree(tmp_path / "models--org--base")
    with pytest.raises(ModelError, match="hf download org/base"):  # rather than skip the comparison
        locate_models(EvaluateConfig(model=str(file.parent)))


def test_a_base_whose_template_drops_tools_gets_the_runs(tiny_model_dir: Path, tmp_path: Path) -> None:
    base = shutil.copytree(tiny_model_dir, tmp_path / "base")
    (base / "config.json").write_text(json.dumps(read_json(base / "config.json") | {"max_position_embeddings": 1024}))
    (base / "chat_template.jinja").write_text(
        "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
        "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
    )
    call = {"type": "function", "function": {"name": "f", "arguments": {"x": 1}}}
    replies = [{"role": "assistant", "tool_calls": [call]}, {"role": "assistant", "content": "No."}]
    rows = [{"messages": [{"role": "user", "content": "Go"}, reply], "tools": [{"name": "f"}]} for reply in replies]
    data = write_rows(tmp_path / "a.jsonl", rows)
    settings = {"data": data, "max_tokens": 2, "output": tmp_path / "evals"}
    with pytest.raises(ModelError, match=r"its tool calls can't be read.*set metrics=loss"):
        raylm.evaluate(base, **settings)
    without_calls = write_rows(tmp_path / "b.jsonl", rows[1:])
    assert {one.task for one in raylm.evaluate(base, **settings | {"data": without_calls}).results} == {"b"}
    training = {**PLAIN_FULL, "model.path": str(base), "run.output": str(tmp_path / "mine"), "metrics.report_to": []}
    in_process.train(training, [f"data={data}", "template=qwen2_5_1m", "max_steps=1", "global_batch_size=2"])
    result = raylm.evaluate(tmp_path / "mine", **settings)
    covered = {(one.task, one.rows, one.skipped) for one in result.results if one.metric in ("exact_match", "loss")}
    assert covered == {("a-tool-turns", 2, 0), ("a", 2, 0)}
    assert raylm.evaluate(tmp_path / "mine", **settings).results == result.results, "the cache keeps the calls"
