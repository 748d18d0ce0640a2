"""Fine-tunes a model, and deploys it only if it beats its base and is no worse than the model in production.

    ray job submit --working-dir . -- python jobs/train_and_deploy.py --output s3://bucket/runs/assistant-1
    python serve/client.py "Who are you?"  # on the head node

The server outlives the job, and a later job with a new --output upgrades it. With GPUs, that job needs a spare one,
because the server keeps its own. If the model isn't good enough, the job fails and leaves the server alone. Without a
cluster, Ray and the server stop when this program ends.
"""

import argparse
import os
import sys

import raylm

NAME = "assistant"

parser = argparse.ArgumentParser(description="Train a model, and deploy it if it's good enough.")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="Hub ID, URI or shared folder")
parser.add_argument("--data", default="examples/data/identity.json", help="file, folder, URI or hf://ORG/NAME")
parser.add_argument("--eval-ratio", type=float, default=0.1, help="share to hold out; a verdict needs at least 10 rows")
parser.add_argument("--output", default="~/raylm-runs/assistant", help="s3:// or gs:// URI, or shared folder")
parser.add_argument("--against", help="a run or model that stands in for production if nothing is serving")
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

        servers = {deployment.app_name: deployment for deployment in raylm.list_deployments()}
        production = servers["raylm"].serving.get(NAME) if "raylm" in servers else None
        if production is None:
            print(f"Nothing is serving as {NAME}. Comparing with {args.against or 'the base model only'}.")
        elif production.has_changed():
            sys.exit(f"Not deployed: {production.path} no longer holds the model in production, to compare with.")
        elif production.path == run.export_dir:  # the job was retried
            print(f"{production.path} is already serving.")
            return
        elif (previous := servers["raylm"].previous.get(NAME)) and previous.path == run.export_dir:
            sys.exit(f"Not deployed: {previous.path} has served before, and was rolled back or replaced.")

        comparison = raylm.evaluate(run, use_gpu=args.use_gpu, output=os.path.join(args.output, "evals"))
        print(comparison)
        if comparison.verdict != "better":
            sys.exit(f"Not deployed: the verdict is '{comparison.verdict}' against its base.")
        rival = production.path if production else args.against
        if rival:
            require_no_worse(run, rival, args)

        num_gpus = {"auto": "auto", "true": 1, "false": 0}[args.use_gpu]
        deployment = raylm.deploy(run, name=NAME, num_gpus=num_gpus, port=args.port)
        print(f"Serving at {deployment.url}/v1 until Ray stops.")


def require_no_worse(run: raylm.TrainResult, rival: str, args: argparse.Namespace) -> None:
    """Ends the job unless the run holds up against its rival. evaluate() leaves out the rows that either trained on."""
    comparison = raylm.evaluate(run, against=rival, use_gpu=args.use_gpu, output=os.path.join(args.output, "evals"))
    print(comparison)
    if comparison.verdict not in ("better", "within noise"):
        sys.exit(f"Not deployed: the verdict is '{comparison.verdict}' against {rival}.")
    for searches in comparison.near_duplicates.rows.values():
        for model, search in searches.items():
            if search.problem:
                sys.exit(f"Not deployed: can't tell which rows {model} trained on: {search.problem}")


if __name__ == "__main__":
    main(parser.parse_args())
