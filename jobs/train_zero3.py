"""Streams a dataset through Ray Data, and fine-tunes all of a model's weights on it with DeepSpeed ZeRO-3.

    ray job submit --working-dir . -- python jobs/train_zero3.py --output s3://bucket/runs/zero3

Ray Data tokenizes one window of the data while the workers train on the previous one, so the dataset doesn't have to
fit in memory. The log has a `tokens` line for each window.

ZeRO-3 shards the weights, gradients and optimizer state across the Ray Train workers, so add workers for a larger
model. With a single GPU, pass --num-workers 1. If the job is interrupted, submit it again to resume.
"""

import argparse

import raylm

parser = argparse.ArgumentParser(description="Full fine-tuning with DeepSpeed ZeRO-3.")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="Hub ID, URI or shared folder")
parser.add_argument("--data", default="examples/tickets.csv", help="file, folder, URI or hf://ORG/NAME")
parser.add_argument("--output", default="~/raylm-runs/zero3", help="s3:// or gs:// URI, or shared folder")
parser.add_argument("--num-workers", type=int, default=2, help="one per GPU")
parser.add_argument("--batch-size", type=int, default=16, help="examples per step, across all workers")
parser.add_argument("--use-gpu", choices=["auto", "true", "false"], default="auto", help="auto: if a node has one")


def main(args: argparse.Namespace) -> None:
    data = {"train": args.data}
    if args.data == parser.get_default("data"):
        # The tickets would fit in one 128 MiB window. Scale it down and skip the cache, so that you see them stream.
        data |= {"window_bytes": 32_000, "piece_bytes": 8_000, "cache": False}
    run = raylm.train(
        model=args.model,
        data=data,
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
