"""Fine-tunes a model with LISA, which trains a few randomly chosen layers at a time (arXiv:2403.17919).

    ray job submit --working-dir . -- python jobs/train_lisa.py --output s3://bucket/runs/lisa

The frozen layers need no memory for gradients or optimizer state. If the job is interrupted, submit it again to resume.

If the model doesn't fit, the error names settings that do. Add them to the command, as with `raylm train`:

    python jobs/train_lisa.py --model Qwen/Qwen2.5-7B lisa.num_active_layers=1 'training.freeze=[embed_tokens,lm_head]'
"""

import argparse

import raylm

parser = argparse.ArgumentParser(description="Memory-efficient fine-tuning with LISA.")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="Hub ID, URI or shared folder")
parser.add_argument("--data", default="examples/data/identity.json", help="file, folder, URI or hf://ORG/NAME")
parser.add_argument("--output", default="~/raylm-runs/lisa", help="s3:// or gs:// URI, or shared folder")
parser.add_argument("--use-gpu", choices=["auto", "true", "false"], default="auto", help="auto: if a node has one")
parser.add_argument("overrides", nargs="*", metavar="KEY=VALUE", help="other settings, which override the job's own")


def main(args: argparse.Namespace) -> None:
    settings = {
        "model": args.model,
        "data": args.data,
        "eval_ratio": 0.1,
        "method": "lisa",
        "lisa": {"num_active_layers": 2, "interval_steps": 5},  # so that this short demo switches a few times
        "use_gpu": args.use_gpu,
        "num_epochs": 1,
        "output": args.output,
        "resume": "auto",
    }
    run = raylm.train(settings, args.overrides)
    print(run)


if __name__ == "__main__":
    main(parser.parse_args())
