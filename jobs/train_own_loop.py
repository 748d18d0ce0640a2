"""Streams conversations that raylm tokenizes into your own training loop, on a plain Ray Train TorchTrainer.

    ray job submit --working-dir . -- python jobs/train_own_loop.py --output s3://bucket/runs/own-loop

Only the Ray Data step comes from raylm, with its dataset formats, chat templates and loss masks. The rest is Ray and
PyTorch, so checkpoints, resuming and exporting are up to you.
"""

import argparse
from pathlib import Path
from typing import Any

import pyarrow.csv
import ray.train.torch
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForSeq2Seq

import raylm

parser = argparse.ArgumentParser(description="raylm's tokens in a plain TorchTrainer.")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="Hub ID or shared folder")
parser.add_argument("--data", default="examples/tickets.csv", help="CSV file, folder or URI")
parser.add_argument("--output", default="~/raylm-runs/own-loop", help="s3:// or gs:// URI, or shared folder")
parser.add_argument("--num-workers", type=int, default=1, help="one per GPU. Ray Data needs a free CPU too")
parser.add_argument("--num-epochs", type=int, default=2)
parser.add_argument("--learning-rate", type=float, default=1e-4)
parser.add_argument("--use-gpu", choices=["auto", "true", "false"], default="auto", help="auto: if a node has one")


def train(config: dict[str, Any]) -> list[float]:
    """Runs in each worker, and returns the mean loss of each epoch."""
    model = ray.train.torch.prepare_model(AutoModelForCausalLM.from_pretrained(config["model"], dtype=torch.float32))
    optimizer = torch.optim.AdamW(model.parameters(), config["learning_rate"])
    tokenizer = AutoTokenizer.from_pretrained(config["model"])
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    collate = DataCollatorForSeq2Seq(tokenizer)
    epoch_losses = []
    for _ in range(config["num_epochs"]):
        losses = []
        for rows in ray.train.get_dataset_shard("train").iter_batches(batch_size=8, batch_format="pyarrow"):
            loss = model(**collate(rows.to_pylist()).to(ray.train.torch.get_device())).loss
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            losses.append(loss.item())
        epoch_losses.append(sum(losses) / len(losses))
        ray.train.report({"loss": epoch_losses[-1]})
    return epoch_losses


def main(args: argparse.Namespace) -> None:
    use_gpu = "GPU" in ray.cluster_resources() if args.use_gpu == "auto" else args.use_gpu == "true"
    as_text = pyarrow.csv.ConvertOptions(default_column_type="string")  # or 02134 would become 2134
    tokens = raylm.tokenize(ray.data.read_csv(args.data, convert_options=as_text), args.model)
    storage_path = args.output if "://" in args.output else str(Path(args.output).expanduser().absolute())
    trainer = ray.train.torch.TorchTrainer(
        train,
        train_loop_config=vars(args),
        datasets={"train": tokens},
        scaling_config=ray.train.ScalingConfig(num_workers=args.num_workers, use_gpu=use_gpu),
        run_config=ray.train.RunConfig(storage_path=storage_path),
    )
    for epoch, loss in enumerate(trainer.fit().return_value, start=1):
        print(f"epoch {epoch}: loss {loss:.4f}")


if __name__ == "__main__":
    with raylm.connect():
        main(parser.parse_args())
