"""Freezes plans as Ray Serve keeps them. Run it as a script, with the release's raylm on PYTHONPATH:

python tests/stored/write_plans.py MODEL_FOLDER tests/stored/examples
"""

import sys
import tempfile
from pathlib import Path

from raylm.cluster.placement import Node
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.engines.tensor_parallel import EngineNeeds, ModelFootprint, Split
from raylm.serving.plan import plan_server
from raylm.serving.stored_plan import dump_plan
from raylm.version import __version__

SPLIT = Split(2, EngineNeeds((ModelFootprint(1000, ((4, 64),), 8),), 0.5, 7))


def make_plan(shape, model, key_file):
    """Returns an open server without a gateway, or one with a gateway, keys and a model that's split over GPUs."""
    nodes = [Node({"CPU": 8})]
    if shape == "direct":
        settings = {"model": model, "name": "m", "max_model_len": 64, "engine": {"seed": 1}}
        plan = plan_server(load_config(ServeConfig, settings), nodes)
        return plan.replace({"config.host": "0.0.0.0"})  # as 0.9.0 allowed
    key_file.write_text("[{name: alice, key: al1ce, tokens_per_minute: 9}]")
    settings = {
        "models": [
            {"model": model, "name": "a", "num_replicas": [1, 2], "template": "chatml"},
            {"model": model, "name": "b", "speculation": {"method": "ngram"}, "max_loras": 3},
        ],
        "api_key_file": str(key_file),
        "limits": {"max_concurrent": 2},
    }
    plan = plan_server(load_config(ServeConfig, settings), nodes)
    return plan.replace({"models": (plan.models[0].replace({"split": SPLIT}), plan.models[1])})


if __name__ == "__main__":
    for shape in ("direct", "gateway"):
        with tempfile.TemporaryDirectory() as folder:
            plan = make_plan(shape, sys.argv[1], Path(folder, "keys.yaml"))
        Path(sys.argv[2], f"plan-{__version__}-{shape}.json").write_text(dump_plan(plan))
