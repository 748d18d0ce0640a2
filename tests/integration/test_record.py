"""One run with its own RoPE scaling, columns and template, taken through every use of its export and its adapter."""

import json
import shlex
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import PeftModel
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

import raylm
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.errors import ConfigError, ModelError
from raylm.exporting.checkpoint import record_settings
from raylm.inference.generate import check_generation
from raylm.models.files.export_record import RECORD_FILE, ExportRecord, find_record
from raylm.runs.attempts import read_attempts
from raylm.runs.metrics import read_metrics
from raylm.training.resolve import make_inputs_absolute, resolve
from tests.data.support import bare
from tests.serving.in_process import make_plan, serve_in_process
from tests.support import in_process
from tests.support.fake_hub import serve_hub
from tests.support.tiny_model import build_tiny_model

pytestmark = pytest.mark.integration

QUESTION = "Kettle\n\nwho?"
PROMPT = f"Be short.\n\nUser: {QUESTION}\n\nAssistant:"
COLUMNS = ["columns.prompt=product,question", "columns.response=answer"]
TRAINED = ["rope.type=linear", "rope.factor=4", "template=deepseek", "system=Be short."]
USES = {
    "run": {"model": "run"},
    "copied export": {"model": "copy"},
    "pushed export": {"model": "org/rows"},
    "copied adapter": {"model": "adapters/scaled"},
    "base with adapter": {"model": "base", "adapter": "adapters/scaled"},
    "merged adapter": {"model": "merged"},
    "continued adapter": {"model": "continued/adapter"},
    "continued adapter's export": {"model": "continued"},
}


def train(*settings: str) -> None:
    quick = {"max_steps": 1, "global_batch_size": 1, "check_gradients": False}
    config = {"model": "base", "data": "shop.csv", "training": quick, "metrics.report_to": [], "export.dtype": "fp32"}
    in_process.train(config, settings)


@pytest.fixture(scope="module", autouse=True)
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The working directory, with the models in USES."""
    folder = tmp_path_factory.mktemp("record")
    with pytest.MonkeyPatch.context() as patch, serve_hub(folder / "hub") as hub:
        patch.chdir(folder)
        build_tiny_model(folder / "base", hidden_size=128, initializer_range=0.08)  # so that positions matter
        Path("shop.csv").write_text("product,question,answer\nKettle,who?,yes\n")
        train("output=run", "learning_rate=0.001", *COLUMNS, *TRAINED)
        shutil.copytree("run/export", "copy")
        hub.commit({file.name: file.read_bytes() for file in Path("copy").iterdir()})
        for name in ("scaled", "unscaled", "unrecorded", "damaged"):
            shutil.copytree("run/adapter", f"adapters/{name}")
        ExportRecord().write(Path("adapters/unscaled"))
        Path("adapters/unrecorded", RECORD_FILE).unlink()
        Path("adapters/damaged", RECORD_FILE).write_text('{"rope": {"type": "linear", "factor": -4}}')
        raylm.merge_adapter("adapters/scaled", "merged", dtype="fp32")
        train("output=continued", "lora.adapter=adapters/scaled", "learning_rate=1e-12")
        yield folder


def compute_reference(factor: float) -> tuple[float, str]:
    """Returns the row's loss and a greedy reply, from Transformers and PEFT alone."""
    config = AutoConfig.from_pretrained("base")
    config.rope_parameters |= {"rope_type": "linear", "factor": factor}
    model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained("base", config=config), "run/adapter")
    tokenizer = AutoTokenizer.from_pretrained("base")
    prompt = tokenizer.encode(PROMPT)
    answer = tokenizer.encode(f" yes{tokenizer.eos_token}")
    loss = model(torch.tensor([prompt + answer]), labels=torch.tensor([[-100] * len(prompt) + answer])).loss
    reply = model.generate(torch.tensor([prompt]), max_new_tokens=6, do_sample=False)[0, len(prompt) :]
    return loss.item(), tokenizer.decode(reply, skip_special_tokens=True).strip()


def evaluate(output: Path, *overrides: str, **model: str) -> float:
    settings = {"data": "shop.csv", "against": None, "sample_completions": 0, "output": output}
    rows = raylm.evaluate(model | settings, overrides).rows_dataframe
    return float(rows["nats"][0] / rows["tokens"][0])


def copy_adapter(target: Path, **changes: Any) -> str:
    file = shutil.copytree("adapters/scaled", target) / RECORD_FILE
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))
    return str(target)


@pytest.mark.parametrize("use", USES)
def test_every_use_gives_the_trained_model(use: str, tmp_path: Path) -> None:
    model = USES[use]
    loss, reply = compute_reference(4.0)
    assert evaluate(tmp_path, **model) == pytest.approx(loss, abs=1e-5)
    chatted = raylm.chat(model["model"], QUESTION, adapter=model.get("adapter"), max_tokens=6, temperature=0)
    assert chatted.strip() == reply
    raylm.generate({**model, "data": "shop.csv", "max_tokens": 6, "output": tmp_path / "out.jsonl"})
    line = json.loads((tmp_path / "out.jsonl").read_text())
    assert (line["messages"][-1]["content"], line["completion"].strip()) == (QUESTION, reply)


def test_continued_training_starts_at_the_exports_loss() -> None:
    losses = [line["train/loss"] for line in read_metrics(Path("continued")) if "train/loss" in line]
    assert losses[0] == pytest.approx(compute_reference(4.0)[0], abs=1e-5)


def continue_from(adapter: str, *settings: str) -> raylm.TrainConfig:
    return resolve(load_config(raylm.TrainConfig, "base", [f"lora.adapter={adapter}", *settings])).config


def test_a_continued_run_resumes_with_the_same_settings() -> None:
    first = read_attempts(Path("continued"))[-1].load_config()
    repeated = continue_from("adapters/scaled", "data=shop.csv", "output=continued", "resume=auto")
    saved = resolve(load_config(raylm.TrainConfig, "continued/config.yaml", ["resume=auto"])).config
    for config in (repeated, saved):
        assert (config.data, config.model) == (first.data, first.model)


@pytest.mark.parametrize(
    ("layout", "header", "settings", "is_kept"),
    [
        ({"columns": {"prompt": "answer", "response": "question"}}, "question,answer,id", [], True),
        ({"format": "text2text"}, "input,output,id", [], True),
        ({"columns": {"prompt": ["product", "question"], "response": "answer"}}, "question,answer,id", [], False),
        ({"columns": {"prompt": "instruction", "response": "answer"}}, "instruction,input,output", [], False),
        ({"columns": {"response": "chosen"}}, "prompt,chosen,rejected", ["objective=dpo"], False),
        ({"format": "lines"}, "question,answer,id", [], False),
        ({"format": "text2text"}, "question,answer,id", [], False),
    ],
)
def test_continued_training_keeps_a_layout_only_for_the_same_kind_of_rows(
    layout: dict[str, Any], header: str, settings: list[str], is_kept: bool, tmp_path: Path
) -> None:
    file = tmp_path / "new.csv"
    file.write_text(f"{header}\na,b,c\n")
    adapter = copy_adapter(tmp_path / "a", layouts=[layout])
    data = continue_from(adapter, f"data.train={file}", f"data.eval={file}", *settings).data
    for source in (*data.train, *data.eval):
        assert source.model_dump(exclude={"path"}, exclude_defaults=True) == (layout if is_kept else {})


def test_inherited_row_settings_can_be_turned_off(tmp_path: Path) -> None:
    adapter = copy_adapter(tmp_path / "a", role_map={"guest": "user"}, allow_special_tokens=True)
    data = continue_from(adapter, "data=shop.csv").data
    assert (data.system, data.role_map, data.allow_special_tokens) == ("Be short.", {"guest": "user"}, True)
    data = continue_from(adapter, "data=shop.csv", "system=null", "role_map={}", "allow_special_tokens=false").data
    assert (data.system, data.role_map, data.allow_special_tokens) == (None, {}, False)


def test_the_base_gets_the_runs_prompt_around_text_pairs(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    Path("pairs.jsonl").write_text(json.dumps(bare("who?", "yes")))
    Path("chats.csv").write_text("question,answer\nwho?,yes\n")
    train("output=wrapped", "data=pairs.jsonl", r"template=Q: {input_text}\nA:", "learning_rate=1e-12")
    from_file = shutil.copytree("wrapped/export", tmp_path / "from-file")
    replace(find_record(from_file), template_setting=None).write(from_file)
    cases = [("wrapped", "pairs.jsonl", True), ("wrapped", "chats.csv", False), (from_file, "pairs.jsonl", False)]
    for model, data, is_shared in cases:
        result = raylm.evaluate(model, data=data, against="base", sample_completions=0, output=tmp_path / "out")
        old, new = result.rows_dataframe["nats"]
        assert (old == pytest.approx(new, abs=1e-3)) == is_shared
        assert ("skew" in caplog.text) == (model == from_file)


@pytest.mark.needs_vllm
@pytest.mark.parametrize("own", [{}, {"template": "auto"}, {"engine": {"chat_template": "{{ messages[1].content }}"}}])
def test_a_server_defaults_to_its_adapters_template(own: dict[str, Any]) -> None:
    messages = [{"role": "system", "content": "Be short."}, {"role": "user", "content": QUESTION}]
    with serve_in_process(make_plan({"model": "base", "adapter": "adapters/scaled", **own})) as server:
        assert server.post("/v1/chat/completions", model="scaled", messages=messages).status_code == 200
        prompt = server.engines[0].requests[-1].prompt_token_ids
    assert (prompt == AutoTokenizer.from_pretrained("base").encode(PROMPT)) == (not own)


def test_an_adapter_without_a_record_runs_unscaled(tmp_path: Path) -> None:
    loss = evaluate(tmp_path, *COLUMNS, model="adapters/unrecorded")
    assert loss == pytest.approx(compute_reference(1.0)[0], abs=1e-5)
    assert loss != pytest.approx(compute_reference(4.0)[0], abs=1e-2)


def test_the_users_settings_win() -> None:
    own = ["data=shop.csv", "columns.prompt=question", "rope=ntk", "rope.factor=2", "template=auto", "system=Mine."]
    generation = check_generation(load_config(raylm.GenerateConfig, "adapters/scaled", own)).config
    training = make_inputs_absolute(load_config(raylm.TrainConfig, "base", ["lora.adapter=run", *own]))
    for model, data in ((generation, generation), (training.model, training.data)):
        assert (model.rope.type, data.template, data.system) == ("ntk", "auto", "Mine.")
    assert generation.data[0].columns == {"prompt": "question"}


@pytest.mark.needs_vllm
@pytest.mark.parametrize(
    ("settings", "factor", "statuses"),
    [
        ({"adapter": "adapters/scaled"}, 4, {"scaled": 200}),
        ({"adapters": "adapters"}, None, {"scaled": 400, "unscaled": 200, "unrecorded": 200, "damaged": 400}),
        ({"adapters": ".", "rope": {"type": "linear", "factor": 2}}, 2, {"run": 400}),
        ({"adapters": "adapters", "rope": {"type": "linear", "factor": 4}}, 4, {"scaled": 200, "unscaled": 400}),
    ],
)
def test_a_server_refuses_only_adapters_with_other_scaling(
    settings: dict[str, Any], factor: int | None, statuses: dict[str, int], folder: Path
) -> None:
    with serve_in_process(make_plan({"model": "base", **settings})) as server:
        assert server.engines[0].config.model_config.hf_config.rope_parameters.get("factor") == factor
        for name, status in {**statuses, "base": 200}.items():
            response = server.complete(model=name)
            assert response.status_code == status, response.text
            assert str(folder) not in response.text


@pytest.mark.needs_vllm
def test_a_refused_adapter_is_served_with_the_advised_scaling() -> None:
    settings = {"model": "base", "adapter": "adapters/scaled"}
    with pytest.raises(ModelError) as refused:
        make_plan({**settings, "rope": {"type": "linear", "factor": 2}})
    advice = [word.rstrip(",") for word in shlex.split(refused.value.remedy) if word.startswith("rope=")]
    assert load_config(ServeConfig, settings, advice).rope == make_plan(settings).models[0].args.rope


def test_a_record_has_no_paths_or_rows(folder: Path, tmp_path: Path) -> None:
    paths = [f"data={{path: {folder}/shop.csv, image_folder: {folder}}}", f"template={folder}/mine.yaml"]
    record_settings(load_config(raylm.TrainConfig, "base", paths), []).write(tmp_path)
    for model in (tmp_path, "copy", "merged", "continued/adapter"):
        text = Path(model, RECORD_FILE).read_text()
        assert not any(private in text for private in (str(folder), "shop", "Kettle"))


def test_a_strangers_record_cannot_name_files_or_allow_code(tmp_path: Path) -> None:
    layouts = [{"path": "/private.csv", "image_folder": "/"}]
    adapter = copy_adapter(tmp_path / "a", template_setting="/private.yaml", trust_remote_code=True, layouts=layouts)
    config = check_generation(raylm.GenerateConfig(model=adapter, data="shop.csv")).config
    assert (config.template, config.trust_remote_code) == ("auto", False)
    assert config.data == (raylm.SourceConfig(path="shop.csv"),)
    with pytest.raises(ConfigError) as refused:
        train(f"lora.adapter={adapter}")
    assert refused.value.where == "lora.adapter"


@pytest.mark.parametrize("changes", [{"rope": {"type": "new"}}, {"date": "x"}, {"max_tokens": -1}, {"layouts": [1]}])
def test_a_damaged_record_is_not_taken_for_a_missing_one(changes: dict[str, Any], tmp_path: Path) -> None:
    adapter = copy_adapter(tmp_path / "a", **changes)
    for use in (
        lambda: raylm.chat(adapter, "hi"),
        lambda: raylm.merge_adapter(adapter, tmp_path / "merged"),
        lambda: train(f"lora.adapter={adapter}"),
    ):
        with pytest.raises(ModelError) as refused:
            use()
        assert refused.value.where == adapter
