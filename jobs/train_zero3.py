"""Prepares support tickets with Ray Data, then fine-tunes all of a model's weights on them with DeepSpeed ZeRO-3.

    ray job submit --working-dir . -- python jobs/train_zero3.py --output /shared/runs/zero3

ZeRO-3 shards the weights, gradients and optimizer state across the Ray Train workers, so add workers for a larger
model. With a single GPU, pass --num-workers 1. If the job is interrupted, submit it again to resume.

The Dataset isn't streamed to the workers. raylm first saves a snapshot of its rows in the output folder, so that a
resumed run trains on the same rows.
"""

import argparse

import ray

import raylm

parser = argparse.ArgumentParser(description="Full fine-tuning on a Ray Dataset, with DeepSpeed ZeRO-3.")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="Hub ID or shared folder")
parser.add_argument("--data", default="examples/tickets.csv", help="CSV file, folder or URI")
parser.add_argument("--output", default="~/raylm-runs/zero3", help="a folder that all nodes share")
parser.add_argument("--num-workers", type=int, default=2, help="one per GPU")
parser.add_argument("--batch-size", type=int, default=16, help="examples per step, across all workers")
parser.add_argument("--use-gpu", choices=["auto", "true", "false"], default="auto", help="auto: if a node has one")


def to_conversation(ticket: dict[str, str]) -> dict[str, list[dict[str, str]]]:
    """Turns a support ticket into a conversation. Only the reply is trained on."""
    question = {"role": "user", "content": ticket["customer_message"]}
    reply = {"role": "assistant", "content": ticket["agent_reply"]}
    return {"messages": [question, reply]}


def main(args: argparse.Namespace) -> None:
    with raylm.connect():  # joins the cluster, or starts Ray on this machine
        conversations = ray.data.read_csv(args.data).map(to_conversation)
        run = raylm.train(
            model=args.model,
            data=conversations,
            eval_ratio=0.1,
            method="full",
            strategy="deepspeed",
            deepspeed={"stage": 3},
            num_workers=args.num_workers,
            use_gpu=args.use_gpu,
            num_epochs=1,
            global_batch_size=args.batch_size,  # each step gathers all the weights, so tiny batches are slow
            output=args.output,
            resume="auto",
        )
    print(run)


if __name__ == "__main__":
    main(parser.parse_args())
