"""Fine-tunes a model, compares it with its base on held-out data, and deploys it only if it's significantly better.

    ray job submit --working-dir . -- python jobs/train_and_deploy.py --output s3://bucket/runs/assistant-1
    python serve/client.py "Who are you?"  # on the head node

The server outlives the job, and a later job with a new --output upgrades it, without comparing the two fine-tunes. With
GPUs, that job needs a spare one, because the server keeps its own. If the model isn't better than its base, the job
fails and leaves the server alone. Without a cluster, Ray and the server stop when this program ends.
"""

import argparse
import os
import sys

import raylm

parser = argparse.ArgumentParser(description="Train a model, and deploy it if it beats its base.")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="Hub ID, URI or shared folder")
parser.add_argument("--data", default="examples/data/identity.json", help="file, folder, URI or hf://ORG/NAME")
parser.add_argument("--eval-ratio", type=float, default=0.1, help="share to hold out; a verdict needs at least 10 rows")
parser.add_argument("--output", default="~/raylm-runs/assistant", help="s3:// or gs:// URI, or shared folder")
parser.add_argument("--port", type=int, default=8000, help="the server's port")
parser.add_argument("--use-gpu", choices=["auto", "true", "false"], default="auto", help="auto: if a node has one")


def main(args: argparse.Namespace) -> None:
    with raylm.connect():  # joins the cluster, or starts Ray on this machine
        run = raylm.train(
            model=args.model,
            data=args.data,
            eval_ratio=args.eval_ratio,  # never trained on, and evaluate() compares on these rows
            use_gpu=args.use_gpu,
            num_epochs=1,
            output=os.path.join(args.output, "fine-tuned"),
            resume="auto",
        )
        if run.stopped:
            sys.exit(f"Not deployed: training stopped early because {run.stopped}.")

        comparison = raylm.evaluate(run, use_gpu=args.use_gpu, output=os.path.join(args.output, "evals"))
        print(comparison)
        if comparison.verdict != "better":
            sys.exit(f"Not deployed: the verdict is '{comparison.verdict}'.")

        num_gpus = {"auto": "auto", "true": 1, "false": 0}[args.use_gpu]
        deployment = raylm.deploy(run, name="assistant", num_gpus=num_gpus, port=args.port)
        print(f"Serving at {deployment.url}/v1 until Ray stops.")


if __name__ == "__main__":
    main(parser.parse_args())
