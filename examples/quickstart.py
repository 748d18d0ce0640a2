"""The quickstart: teaches a small model a new name, and compares it with the original. `make quickstart` runs it.

Takes two to seven minutes on two CPU cores.
"""

import sys
from pathlib import Path

from examples_support import GENERAL, IDENTITY, print_answers  # in this folder

import raylm
from raylm.evaluation.report import format_results

HERE = Path(__file__).parent
BASE = "HuggingFaceTB/SmolLM2-135M-Instruct"


def main() -> None:
    print("\n== Fine-tuning the model on 128 conversations", file=sys.stderr)
    result = raylm.train(HERE / "quickstart.yaml", {"data.train": str(HERE / "data/identity.json")})
    if result.export_dir is None:
        sys.exit("interrupted: run the quickstart again")

    print("\n== Comparing it with the original, on questions that it has not seen", file=sys.stderr)
    comparison = raylm.evaluate(
        {
            "model": result.export_dir,
            "against": BASE,
            "data": [str(IDENTITY), str(GENERAL)],
            "sample_completions": 20,
            "tasks": str(HERE / "tasks.yaml"),
            "overwrite": True,
        }
    )
    print_answers(comparison.completions)
    print(
        f"\nIs the model better, and did it forget anything?\n{format_results(comparison.results, comparison.unused)}"
    )
    print(f"\nreports       {result.report}, {comparison.report}")
    print(f"talk to it    .venv/bin/raylm chat {result.run_dir}")
    print(f"serve it      .venv/bin/raylm serve {result.run_dir}")


if __name__ == "__main__":
    main()
