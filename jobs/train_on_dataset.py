"""Prepares support tickets with Ray Data, then fine-tunes a model on the resulting Dataset with LoRA.

    ray job submit --working-dir . -- python jobs/train_on_dataset.py --output s3://bucket/runs/tickets

Your pipeline runs once, and its rows are saved in the output folder, where Ray Data tokenizes them. If the job is
interrupted, submit it again to resume on the same rows.
"""

import argparse

import pyarrow.csv
import ray

import raylm

parser = argparse.ArgumentParser(description="Fine-tuning on a Ray Dataset.")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="Hub ID, URI or shared folder")
parser.add_argument("--data", default="examples/tickets.csv", help="CSV file, folder or URI")
parser.add_argument("--output", default="~/raylm-runs/tickets", help="s3:// or gs:// URI, or shared folder")
parser.add_argument("--use-gpu", choices=["auto", "true", "false"], default="auto", help="auto: if a node has one")


def to_conversation(ticket: dict[str, str]) -> dict[str, list[dict[str, str]]]:
    """Turns a support ticket into a conversation. Only the reply is trained on."""
    question = {"role": "user", "content": ticket["customer_message"]}
    reply = {"role": "assistant", "content": ticket["agent_reply"]}
    return {"messages": [question, reply]}


def main(args: argparse.Namespace) -> None:
    with raylm.connect():  # joins the cluster, or starts Ray on this machine
        as_text = pyarrow.csv.ConvertOptions(default_column_type="string")  # or 02134 would become 2134
        conversations = ray.data.read_csv(args.data, convert_options=as_text).map(to_conversation)
        run = raylm.train(
            model=args.model,
            data=conversations,
            eval_ratio=0.1,
            use_gpu=args.use_gpu,
            num_epochs=1,
            output=args.output,
            resume="auto",
        )
    print(run)


if __name__ == "__main__":
    main(parser.parse_args())
