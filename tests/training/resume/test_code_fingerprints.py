"""The digest of a setting changes with the user's code that it runs, and with nothing else."""

import shutil
from pathlib import Path

import pytest

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.training.checks.cluster import list_worker_inputs
from raylm.training.resume.fingerprint import digest_code
from tests.support.tiny_model import build_tiny_model

FILES = {
    "main.py": "import json, numpy\nimport helper\n\ndef run():\n    from shop.prices import PRICE\n",
    "helper.py": "import main",
    "shop/__init__.py": "",
    "shop/prices.py": "from . import taxes\nPRICE = 3",
    "shop/taxes.py": "",
    "unused.py": "",
}
IMPORTED = ["main.py", "helper.py", "shop/__init__.py", "shop/prices.py", "shop/taxes.py"]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name, code in FILES.items():
        (tmp_path / "code" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "code" / name).write_text(code)
    return tmp_path / "code"


def config_with(setting: str, value: str) -> TrainConfig:
    return load_config(TrainConfig, {"model.path": "m", "data.train": "d", "objective.name": "grpo", setting: value})


def digest(setting: str, value: str) -> str:
    return digest_code(config_with(setting, value))[setting]


@pytest.mark.parametrize(
    ("setting", "value", "used"),
    [
        ("rollout.rewards", "FOLDER/main.py:run", IMPORTED),
        ("rollout.rewards", "main:run", IMPORTED),
        ("rollout.environment", "shop.prices:Shop", IMPORTED[3:]),
        ("rollout.agent", "FOLDER/main.py:run", IMPORTED),
    ],
)
def test_a_digest_covers_the_files_that_the_code_imports(
    folder: Path, monkeypatch: pytest.MonkeyPatch, setting: str, value: str, used: list[str]
) -> None:
    monkeypatch.chdir(folder.parent if "FOLDER" in value else folder)
    value = value.replace("FOLDER", str(folder))
    changed = []
    for name, code in FILES.items():
        before = digest(setting, value)
        (folder / name).write_text(f"{code}\n# repaired")
        changed += [name] if digest(setting, value) != before else []
    assert changed == used


def test_code_may_move(folder: Path) -> None:
    moved = shutil.copytree(folder, folder.parent / "job")
    assert digest("rollout.agent", f"{folder}/main.py:run") == digest("rollout.agent", f"{moved}/main.py:run")
    assert digest("rollout.agent", f"{folder}/main.py:run") != digest("rollout.agent", f"{folder}/main.py:other")


def test_a_reward_model_that_was_trained_again_has_another_digest(tmp_path: Path) -> None:
    before = digest("rollout.rewards", str(build_tiny_model(tmp_path / "model")))
    assert digest("rollout.rewards", str(build_tiny_model(tmp_path / "model", hidden_size=128))) != before


def test_other_nodes_need_the_code_and_all_models(folder: Path, tiny_model_dir: Path) -> None:
    settings = {"objective.teacher": str(tiny_model_dir), "objective.kl_weight": 0.1, "rollout.rewards": str(folder)}
    config = load_config(TrainConfig, config_with("rollout.agent", f"{folder}/main.py:run"), settings)
    assert set(list_worker_inputs(config)) == {
        str(tiny_model_dir),
        str(folder),
        *(str(folder / name) for name in IMPORTED),
    }
