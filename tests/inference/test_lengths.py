"""How long an answer may be."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from raylm.config.generate import GenerateConfig
from raylm.config.inference import InferenceConfig
from raylm.config.load import dump_yaml, load_config
from raylm.config.train import TrainConfig
from raylm.exporting.checkpoint import record_settings
from raylm.inference.generate import check_generation
from raylm.inference.lengths import choose_max_tokens
from raylm.inference.plan import EnginePlan, locate_engine
from raylm.models.files.export_record import ExportRecord
from raylm.runs.attempts import Attempt, append_attempt
from raylm.runs.run_dir import MARKER, RunDir
from tests.data.support import write_rows

THINKING_TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% if enable_thinking is false %}<think></think>{% endif %}{% endif %}"
)


@pytest.fixture(scope="module")
def plans(tiny_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, EnginePlan]:
    thinker = shutil.copytree(tiny_model_dir, tmp_path_factory.mktemp("lengths") / "thinker")
    (thinker / "chat_template.jinja").write_text(THINKING_TEMPLATE)
    configs = {
        "plain": InferenceConfig(model=tiny_model_dir),
        "thinker": InferenceConfig(model=thinker),
        "switched_off": InferenceConfig(model=thinker, chat_template_kwargs={"enable_thinking": False}),
    }
    for name in ("plain", "thinker"):
        export = shutil.copytree(configs[name].model, thinker.with_name(f"{name}_run"))
        ExportRecord(max_tokens=300).write(export)
        configs[export.name] = InferenceConfig(model=export)
    return {name: locate_engine(config) for name, config in configs.items()}


@pytest.mark.parametrize(
    ("requested", "models", "options", "expected"),
    [
        (8, "thinker", {"task_limit": 512}, 8),
        (None, "plain", {}, 1024),
        (None, "thinker", {}, 4096),
        (None, "switched_off", {}, 1024),
        (None, "plain plain_run", {"task_limit": 512}, 512),
        (None, "thinker plain", {"task_limit": 512}, 4096),
        (None, "thinker thinker_run", {"task_limit": 512}, 4096),
        (None, "thinker", {"task_limit": 512, "is_chat": False}, 512),
        (None, "plain plain_run", {"is_dataset": True}, 300),
        (None, "thinker thinker_run", {"is_dataset": True}, 300),
        (None, "thinker plain_run", {"is_dataset": True}, 4096),
    ],
)
def test_all_models_get_one_limit(
    plans: dict[str, EnginePlan], requested: int | None, models: str, options: dict[str, Any], expected: int
) -> None:
    assert choose_max_tokens(requested, [plans[name] for name in models.split()], **options) == expected


def test_a_runs_data_gets_the_limit_that_auto_stood_for(tiny_model_dir: Path, tmp_path: Path) -> None:
    run = shutil.copytree(tiny_model_dir, tmp_path / "run/export").parent
    data = str(write_rows(tmp_path / "rows.jsonl", [{"prompt": "hi"}]))
    config = load_config(TrainConfig, {"model": "m", "objective": "grpo", "data": data, "rewards": "score.py:one"})
    (run / MARKER).touch()
    (run / "config.yaml").write_text(dump_yaml(config))
    used = load_config(TrainConfig, config, ["rollout.max_tokens=4096"])
    append_attempt(run, Attempt(0, 0, 1, used.model_dump(mode="json"), {}))
    record_settings(RunDir(run).read_evaluation_settings(), []).write(run / "export")
    settings = {"model": run, "output": tmp_path / "out.jsonl"}
    assert check_generation(GenerateConfig(data=data, **settings)).config.max_tokens == 4096
    assert check_generation(GenerateConfig(prompts=["hi"], **settings)).config.max_tokens == 1024
