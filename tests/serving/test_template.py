"""`template` gives a server what an export trained with it would have. inference/test_rope.py runs such a server."""

import json
from pathlib import Path

import pytest

from raylm.cluster.placement import Node
from raylm.config.serving import ServeConfig
from raylm.serving.plan import PlannedModel, plan_server
from tests.support.small_updates import train_and_export

TEMPLATE = "{user: 'Q: {content}', header: ' A:', end: '<|im_start|>'}"


def plan(model: Path, template: str) -> PlannedModel:
    return plan_server(ServeConfig(model=str(model), template=template), [Node({"CPU": 2})]).models[0]


def test_the_jinja_and_the_end_tokens_are_an_exports(tiny_model_dir: Path, tmp_path: Path) -> None:
    file = tmp_path / "mine.yaml"
    file.write_text(TEMPLATE)
    export = train_and_export(tiny_model_dir, tmp_path / "run", f"data.template={file}") / "export"
    planned = plan(tiny_model_dir, str(file))
    assert planned.args.engine["chat_template"] == (export / "chat_template.jinja").read_text()
    end_ids = json.loads((export / "generation_config.json").read_text())["eos_token_id"]
    assert planned.args.engine["override_generation_config"] == {"eos_token_id": end_ids}
    file.write_text(TEMPLATE.replace("Q:", "Question:"))
    assert plan(tiny_model_dir, str(file)).version != planned.version  # so an upgrade replaces the replicas


def test_it_cannot_be_combined_with_vllms_own_option() -> None:
    with pytest.raises(ValueError, match=r"template can't be combined with engine\.chat_template"):
        ServeConfig(model="m", template="chatml", engine={"chat_template": "a.jinja"})
