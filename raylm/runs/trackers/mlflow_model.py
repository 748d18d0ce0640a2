"""Writes the files that make an export an MLflow model, which a registry accepts and `mlflow.pyfunc` can load.

`mlflow.transformers.save_model` would copy all the weights, and move them into a subfolder. These files go beside the
export's own, so the artifact stays a Transformers folder too.
"""

import importlib.metadata
import platform
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

import yaml

from raylm.models.files.export_record import find_record
from raylm.models.files.folder import has_score_head, list_small_files, read_json

if TYPE_CHECKING:
    from mlflow.models import ModelSignature

_PACKAGES = ("transformers", "torch", "accelerate")
_ENVIRONMENT_FILE = "python_env.yaml"


def write_model_files(export: Path, target: Path, *, run_id: str, artifact_path: str) -> None:
    """Writes MLmodel, the requirements and MLflow's copy of the tokenizer into the empty folder `target`."""
    from mlflow import pyfunc
    from mlflow.models import Model

    architectures = read_json(export / "config.json")["architectures"]
    model = Model(run_id=run_id, artifact_path=artifact_path)
    if has_score_head(architectures):
        tasks = {"task": "text-classification"}
    else:
        api = "llm/v1/chat" if find_record(export).has_template else "llm/v1/completions"
        tasks = {"task": "text-generation", "inference_task": api}
        model.metadata = {"task": api}
    model.signature = _make_signature(tasks.get("inference_task"))
    model.add_flavor(
        "transformers",
        transformers_version=importlib.metadata.version("transformers"),
        pipeline_model_type=architectures[0],
        model_binary=".",
        components=["tokenizer"],
        tokenizer_type="AutoTokenizer",
        **tasks,
    )
    pyfunc.add_to_model(model, loader_module="mlflow.transformers", python_env=_ENVIRONMENT_FILE)
    model.save(str(target / "MLmodel"))
    _write_requirements(target)
    for file in list_small_files(export):
        copy = target / "components/tokenizer" / file.relative_to(export)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copy)


def _make_signature(api: str | None) -> "ModelSignature":
    """Returns the inputs and outputs of one of MLflow's LLM APIs, or of a classifier. Unity Catalog requires them."""
    from mlflow.models import ModelSignature
    from mlflow.types import ColSpec, Schema, llm

    if api == "llm/v1/chat":
        return ModelSignature(llm.CHAT_MODEL_INPUT_SCHEMA, llm.CHAT_MODEL_OUTPUT_SCHEMA)
    if api == "llm/v1/completions":
        return ModelSignature(llm.COMPLETIONS_MODEL_INPUT_SCHEMA, llm.COMPLETIONS_MODEL_OUTPUT_SCHEMA)
    return ModelSignature(Schema([ColSpec("string")]), Schema([ColSpec("string", "label"), ColSpec("double", "score")]))


def _write_requirements(target: Path) -> None:
    import mlflow

    versions = {name: importlib.metadata.version(name).partition("+")[0] for name in _PACKAGES}  # PyPI has no +cpu
    versions["mlflow"] = mlflow.__version__
    (target / "requirements.txt").write_text("".join(f"{name}=={version}\n" for name, version in versions.items()))
    environment = {"python": platform.python_version(), "dependencies": ["-r requirements.txt"]}
    (target / _ENVIRONMENT_FILE).write_text(yaml.safe_dump(environment))
