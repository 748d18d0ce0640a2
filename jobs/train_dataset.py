"""Fine-tunes on a `ray.data.Dataset`, with two Ray Train workers and DeepSpeed ZeRO-3.

    ray job submit --working-dir . -- python -m jobs.train_dataset examples/tickets.csv output=/shared/runs/tickets

Extra arguments override settings, such as `method=lisa` or `--num-workers 8`. To follow a batch from
here, read `run_training` in raylm/training/run.py.
"""

import sys

import ray

import raylm
from raylm.cli import parse


def to_chat(ticket: dict[str, str]) -> dict[str, list[dict[str, str]]]:
    """Turns a support ticket into a conversation. Only the reply is trained on."""
    question = {"role": "user", "content": ticket["customer_message"]}
    reply = {"role": "assistant", "content": ticket["agent_reply"]}
    return {"messages": [question, reply]}


if __name__ == "__main__":
    options = parse(["train", *sys.argv[1:]])  # here, the first argument is the CSV file
    with raylm.connect():
        chats = ray.data.read_csv(options.config).map(to_chat)
        config = {
            "model": {"path": "HuggingFaceTB/SmolLM2-135M-Instruct"},
            "data": {"train": chats, "eval_ratio": 0.1},
            "training": {"method": "full", "strategy": "deepspeed", "num_epochs": 1, "resume": "auto"},
            "deepspeed": {"stage": 3},
            "cluster": {"num_workers": 2},
        }
        print(raylm.train(config, options.overrides))
