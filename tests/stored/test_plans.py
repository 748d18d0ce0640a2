"""The plans of servers that earlier releases deployed (write_plans.py) still read, and can be upgraded and restored."""

import hashlib
import json
from pathlib import Path

import pytest

from raylm.cluster.placement import Node
from raylm.config.load import load_config
from raylm.config.serving import ModelArgs, ServeConfig
from raylm.errors import ServingError
from raylm.serving.application import build_application
from raylm.serving.plan import PlannedModel, ServePlan, plan_server
from raylm.serving.rollback import plan_rollback
from raylm.serving.stored_plan import SERVE_PLAN, dump_plan, parse_plan
from raylm.serving.upgrade import check_upgrade
from raylm.stored import reader
from raylm.stored.edits import Added, Removed, Renamed
from raylm.stored.pickles import read_pickle
from tests.serving.in_process import list_deployments
from tests.stored.write_plans import SPLIT, make_plan

RELEASES = ["0.9.0", "0.10.0", "0.11.0"]


def read_tree(shape, release=RELEASES[0]):
    [file] = Path(__file__).with_name("examples").glob(f"plan-{release}-{shape}.*")
    return json.loads(file.read_text()) if file.suffix == ".json" else read_pickle(file.read_bytes())["plan"]


@pytest.mark.parametrize("release", RELEASES)
def test_an_old_direct_server_has_its_settings_and_can_be_restored(release):
    plan = SERVE_PLAN.parse(read_tree("direct", release))
    (model,) = plan.models
    assert (plan.names, plan.config.host, model.args.max_model_len) == (["m"], "0.0.0.0", 64)
    assert model.requested.engine == {"seed": 1}
    assert [deployment._version for deployment in list_deployments(build_application(plan)).values()] == [model.version]


@pytest.mark.parametrize("release", RELEASES)
def test_an_old_gateway_has_its_models_keys_and_limits_and_can_be_restored(release):
    plan = SERVE_PLAN.parse(read_tree("gateway", release))
    first, second = plan.models
    assert (plan.names, first.args.num_replicas, first.split) == (["a", "b"], (1, 2), SPLIT)
    assert (first.requested.template, second.args.speculation.method) == ("chatml", "ngram")
    [key] = plan.admission.keys
    assert (key.name, key.digest, key.tokens_per_minute) == ("alice", hashlib.sha256(b"al1ce").digest(), 9)
    assert plan.admission.limits.max_concurrent == 2
    assert plan.admission.cors["allow_credentials"] is False
    restored = list_deployments(build_application(plan))
    assert [restored[name]._version for name in ("engine-a", "engine-b")] == [first.version, second.version]


def test_upgrading_an_old_open_server_says_what_to_set(served_model_dir, monkeypatch):
    monkeypatch.delenv("VLLM_API_KEY", raising=False)
    running = SERVE_PLAN.parse(read_tree("direct"))

    def upgrade(words):
        config = load_config(ServeConfig, str(served_model_dir), ["name=m", "host=0.0.0.0", *words.split()])
        nodes = [Node({"CPU": 8})]
        return plan_server(config, nodes, running=running.models, check=lambda plan: check_upgrade(running, plan))

    with pytest.raises(ServingError, match=r"add: (engine.seed=1 ?|max_model_len=64 ?){2}\n"):
        upgrade("")
    with pytest.raises(ServingError, match="set api_key_file=none"):
        upgrade("max_model_len=64 engine.seed=1")
    upgraded = upgrade("max_model_len=64 engine.seed=1 api_key_file=none")
    assert upgraded.models[0].previous.args.model == running.models[0].args.model
    with pytest.raises(ServingError, match=r"an earlier raylm.*deploy it by its path"):
        plan_rollback([upgraded], time=0)


def test_an_old_plan_follows_a_later_releases_changes(monkeypatch):
    class LaterArgs(ModelArgs):
        max_adapters: int = 16
        new_switch: bool = True

    class LaterModel(PlannedModel):
        args: LaterArgs
        requested: LaterArgs

    class LaterConfig(ServeConfig):
        models: list[LaterArgs]

    class LaterPlan(ServePlan):
        config: LaterConfig
        models: tuple[LaterModel, ...]
        num_routers: int

    changes = [
        Renamed("serving settings", "max_loras", "max_adapters"),
        Removed("serving settings", "speculation"),
        Added("serve plan", "num_routers", was=2),
    ]
    monkeypatch.setattr(reader, "CHANGES", [*reader.CHANGES, *changes])
    plan = reader.Stored("serve plan", LaterPlan).parse(read_tree("gateway"))
    first, second = plan.models
    assert (plan.num_routers, second.args.new_switch, second.args.speculation) == (2, True, None)
    assert [each.max_adapters for each in (second.args, second.requested, plan.config.models[1])] == [3, 3, 3]
    assert first.args.max_adapters == 8  # what it runs with
    assert first.requested.max_adapters == 16  # the user never chose it, so an upgrade loses nothing


@pytest.mark.parametrize("shape", ["direct", "gateway"])
def test_todays_plan_reads_back_whole(shape, served_model_dir, tmp_path):
    plan = make_plan(shape, str(served_model_dir), tmp_path / "keys.yaml")
    assert parse_plan(dump_plan(plan)) == plan
