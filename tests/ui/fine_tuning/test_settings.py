"""From a request to settings, and requests and rows that must not start anything."""

import asyncio
import base64
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import openai
import pytest
from PIL import Image

import raylm
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.config.ui import UiConfig
from raylm.optim.registry import OPTIMIZERS
from raylm.runs.run_dir import HELD_OUT_FILE, RunDir
from raylm.serving.middleware.asgi import DISCONNECT, Message
from raylm.training.data.datasets import prepare_data
from raylm.training.resolve import resolve
from raylm.ui.fine_tuning.request import JobRequest
from raylm.ui.fine_tuning.settings import CheckedJob, check_job
from raylm.ui.folder import RequestError
from tests.ui.api import Api, connect, make_chats, make_pairs, open_api


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory, tiny_model_dir: Path, vision_model_dir: Path) -> Iterator[Api]:
    with open_api(tmp_path_factory.mktemp("runs"), tiny_model_dir, vision_model_dir) as api:
        yield api
        assert [path.name for path in api.folder.iterdir()] == [".raylm-ui"]
        assert not api.client.fine_tuning.jobs.list().data


def check(api: Api, rows: list[Any], **fields: Any) -> CheckedJob:
    request = JobRequest.model_validate({"model": api.config.models[0], "training_file": api.upload(rows), **fields})
    return check_job(api.config, request)


def refuse(api: Api, file_id: str, **fields: Any) -> str:
    with pytest.raises((openai.BadRequestError, openai.NotFoundError)) as error:
        api.create(file_id, **fields)
    return str(error.value.body["message"])


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, (None, None)),
        ({"hyperparameters": {"batch_size": 16, "n_epochs": 2}}, (16, 2)),
    ],
)
def test_a_batch_size_counts_rows_and_auto_is_left_to_the_run(
    api: Api, fields: dict[str, Any], expected: tuple[Any, ...]
) -> None:
    settings = check(api, make_chats(10), **fields).settings
    keys = ("training.global_batch_size", "training.num_epochs")
    assert tuple(map(settings.get, keys)) == expected


def test_the_lora_rank_is_passed_on(api: Api) -> None:
    assert check(api, make_chats(2), lora_rank=4).settings["lora.rank"] == 4


def test_the_optimizer_and_the_strategy_are_passed_on(api: Api) -> None:
    checked = check(api, make_chats(2), optimizer="lion", strategy="deepspeed")
    config = load_config(TrainConfig, checked.settings)
    assert (config.optimizer.name, config.strategy, config.deepspeed.stage) == ("lion", "deepspeed", 3)


def test_every_optimizer_in_the_form_can_be_used(api: Api) -> None:
    request = {"model": api.config.models[0], "training_file": api.upload(make_chats(2)), "recipe": "full"}
    for name in OPTIMIZERS:
        assert check_job(api.config, JobRequest(**request, optimizer=name)).settings["optimizer.name"] == name


def test_the_validation_rows_are_counted_as_training_splits_them(api: Api, tmp_path: Path) -> None:
    checked = check(api, make_chats(60), eval_ratio=0.2)
    resolved = resolve(load_config(TrainConfig, checked.settings, [f"output={tmp_path}"]))
    prepare_data(resolved, tmp_path, tmp_path / "scratch", run=RunDir(tmp_path))
    assert checked.rows.num_validation_rows == len((tmp_path / HELD_OUT_FILE).read_text().splitlines()) > 0
    assert check(api, make_chats(9), validation_file=api.upload(make_chats(3))).rows.num_validation_rows == 3
    assert check(api, make_chats(9)).rows.num_validation_rows == 0


def test_a_multiplier_applies_to_the_rate_for_the_runs_batch(api: Api, tmp_path: Path) -> None:
    """The held-out rows take the batch from two down to one."""
    rows = make_chats(120)
    settings = check(api, rows, eval_ratio=0.2).settings
    plan = raylm.plan(settings, [f"output={tmp_path / 'run'}"], tokens_per_second=1)
    scaled = check(api, rows, eval_ratio=0.2, hyperparameters={"learning_rate_multiplier": 2}).settings
    assert plan.global_batch_size == 1
    assert f"learning_rate={scaled['optimizer.learning_rate'] / 2:g}" in plan.auto_settings


def test_openais_pairs_weights_and_hyperparameters(api: Api) -> None:
    method = {"type": "dpo", "dpo": {"hyperparameters": {"beta": 0.3, "learning_rate_multiplier": 3}}}
    settings = check(api, make_pairs(4), method=method).settings
    assert [settings[key] for key in ("objective.name", "objective.beta", "optimizer.learning_rate")] == [
        "dpo",
        0.3,
        3e-4,
    ]
    first, second = (chat["messages"] for chat in make_chats(2))
    (row,) = check(api, [{"messages": [first[0], {**first[1], "weight": 0}, *second]}]).rows.preview
    trained = "".join(text for _, text, is_trained in row.tokens if is_trained)
    assert "2" in trained
    assert "1" not in trained


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"training": {"callbacks": ["x.py:X"]}}, "training: raylm does not support this field"),
        ({"optimizer": "x.py:X"}, "'x.py:X' isn't a built-in optimizer"),
        ({"optimizer": "torch.optim:ASGD", "learning_rate": 0.1}, "isn't a built-in optimizer"),
        ({"optimizer": "schedulefree_adamw", "recipe": "lisa"}, "can't be combined with method=lisa"),
        ({"strategy": "deepspeed", "recipe": "qlora"}, "can't be combined with strategy=deepspeed"),
        ({"trust_remote_code": True}, "trust_remote_code: raylm does not support"),
        ({"hyperparameters": {"callbacks": ["x.py:X"]}}, "hyperparameters.callbacks: raylm does not support"),
        ({"columns": {"template": "x.yaml"}}, "columns.template"),
        ({"recipe": "../x.yaml"}, "recipe: Input should be"),
        ({"model": "attacker/model"}, "isn't available on this server"),
        ({"model": "$HOME"}, "'$HOME' isn't available"),
        ({"training_file": "/etc/passwd"}, "there is no such file"),
        ({"validation_file": "https://example.com/a.jsonl"}, "there is no such file"),
        ({"integrations": [{"type": "wandb", "wandb": {"project": "a"}}]}, "does not support integrations"),
        ({"method": {"type": "reinforcement"}}, "method.type: Input should be 'supervised' or 'dpo'"),
        ({"method": {"type": "supervised", "dpo": {}}}, "type=supervised can't be combined with dpo"),
        ({"method": {"type": "dpo"}}, "rows.jsonl: line 1: "),
        (
            {"learning_rate": 0.1, "hyperparameters": {"learning_rate_multiplier": 2}},
            "learning_rate can't be combined with",
        ),
        ({"recipe": "full", "lora_rank": 8}, "recipe=full can't be combined with lora_rank"),
        ({"num_workers": 1000}, "num_workers: Input should be less than"),
    ],
)
def test_refused_requests(api: Api, fields: dict[str, Any], message: str) -> None:
    assert message in refuse(api, api.upload(make_chats(2)), **fields)


def test_without_a_list_of_models_only_hub_ids_are_accepted(
    api: Api, tiny_model_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = UiConfig(folder=api.config.folder)
    file_id = api.upload(make_chats(2))
    monkeypatch.chdir(tiny_model_dir.parent.parent)
    local = [str(tiny_model_dir), f"{tiny_model_dir.parent.name}/{tiny_model_dir.name}", "usr/lib", "~/m", "../m"]
    for model in [*local, "", "name", "a/b/c", "a/b\n", "$HOME/m", "s3://a/b", "runs/a", "a/b.gguf", "a/b--c"]:
        with pytest.raises(RequestError, match="isn't a Hugging Face Hub ID"):
            check_job(config, JobRequest(model=model, training_file=file_id))
    with pytest.raises(openai.BadRequestError, match="no-org/no-model: cannot be loaded"):
        connect(config).client.fine_tuning.jobs.create(model="no-org/no-model", training_file=file_id)


@pytest.mark.integration
def test_a_bad_row_at_any_line_has_the_message_of_the_command_line(api: Api) -> None:
    bad_file = api.upload([*make_chats(1100), {"messages": [{"role": "bot2", "content": "a"}]}], "my chats.jsonl")
    assert refuse(api, bad_file).startswith("my chats.jsonl: line 1101: ")
    bad_file = api.upload('{"text": "a"}\n{"text\n', "valid.jsonl")
    assert refuse(api, api.upload(make_chats(2)), validation_file=bad_file).startswith("valid.jsonl: line 2: ")
    advice = refuse(api, api.upload("Frage,Antwort\nWhere is it?,It is on its way.\n", "tickets.csv"))
    assert advice.startswith("tickets.csv: row 2: ")
    assert json.dumps({"prompt": "Frage", "response": "Antwort"}) in advice


@pytest.mark.integration
def test_rows_cannot_name_images_in_any_format(api: Api, tmp_path: Path) -> None:
    path = tmp_path / "secret.png"
    Image.new("RGB", (8, 8)).save(path)
    answer = {"role": "assistant", "content": "Black."}

    def spell(image: str) -> list[tuple[dict[str, Any], dict[str, str]]]:
        parts = [{"type": "image_url", "image_url": {"url": image}}, {"type": "image", "image": image}]
        turn = {"prompt": "<image> Color?", "response": "Black."}
        return [
            *(({"messages": [{"role": "user", "content": [part]}, answer]}, {}) for part in parts),
            ({**turn, "images": [{"path": image}]}, {}),
            ({**turn, "photo": image}, {"images": "photo"}),
        ]

    model = api.config.models[1]
    others = [spell(image)[0] for image in (f"file://{path}", "http://127.0.0.1:1/a.png", "~/a.png", "../a.png")]
    for row, columns in [*spell(str(path)), *others]:
        assert "line 1: names an image by a path or URL" in refuse(api, api.upload([row]), model=model, columns=columns)
    inline = f"data:image/png;base64,{base64.b64encode(path.read_bytes()).decode()}"
    checked = check(api, [spell(inline)[0][0]], model=model)
    assert checked.rows.report.used == 1
    assert checked.settings["data.allow_image_paths"] is False  # so the run enforces the rule too


def test_a_job_can_ignore_images_but_cannot_name_their_folder(api: Api) -> None:
    rows = [{"prompt": "Color?", "response": "Black.", "photo": "a.png"}]
    assert check(api, rows, columns={"images": []}).rows.report.used == 1
    assert "image_folder" in refuse(api, api.upload(rows), image_folder="/")


def test_columns_cannot_multiply_the_rows_or_the_errors(api: Api) -> None:
    file_id = api.upload([{"a": "text"}])
    assert "names a column twice" in refuse(api, file_id, columns={"text": ["a", "a"]})
    assert len(refuse(api, file_id, columns={"text": [1] * 100})) < 1000
    wide = api.upload([{f"c{number}": "text" for number in range(101)}])
    assert "has 101 columns" in api.http.get(f"/views/new/rows?file={wide}").text


def test_a_client_that_has_given_up_gets_no_job(api: Api) -> None:
    body = json.dumps({"model": api.config.models[0], "training_file": api.upload(make_chats(10))}).encode()
    messages = [{"type": "http.request", "body": body}]
    responses = []

    async def receive() -> Message:
        return messages.pop() if messages else DISCONNECT

    async def send(message: Message) -> None:
        responses.append(message)

    scope = {"type": "http", "method": "POST", "path": "/v1/fine_tuning/jobs", "query_string": b""}
    asyncio.run(api.http.app({**scope, "headers": [(b"content-type", b"application/json")]}, receive, send))
    assert responses[0]["status"] == 499  # the fixture checks that there is no job
