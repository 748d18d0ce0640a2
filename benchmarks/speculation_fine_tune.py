"""Serves a Granite 4.0 350M fine-tune that writes JSON, with `suffix`, with `ngram` and without speculation.

    python benchmarks/speculation_fine_tune.py --snips FOLDER [--run RUN]

The model is trained with default settings on 200 of Snips' weather requests, unless the run exists. The other 200 are
the prompts, so neither the model nor a server has seen them. speculation.py does the measuring, in fp32. The last line
of stdout is one JSON object.
"""

import argparse
import json
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
import raylm
from benchmarks.defaults import read_slots
from benchmarks.speculation import add_workload_options, compare_servers, plan_workload

MODEL = "ibm-granite/granite-4.0-350m"
NUM_TRAIN_ROWS = 200


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--snips", type=Path, required=True, help="see measure.py")
    parser.add_argument("--run", type=Path, default=Path.home() / ".cache/raylm-snips", help="default: %(default)s")
    add_workload_options(parser)
    parser.set_defaults(warm_up=40, round_size=16)
    options = parser.parse_args()
    rows = [row for split in ("train", "validate") for row in read_slots(options.snips / f"{split}_GetWeather.json")]
    workload = plan_workload([[{"role": "user", "content": row["prompt"]}] for row in rows[NUM_TRAIN_ROWS:]], options)
    if not (options.run / "export").is_dir():
        raylm.train(MODEL, data=rows[:NUM_TRAIN_ROWS], output=options.run)
    settings = {"model": str(options.run), "dtype": "float32"}
    print(json.dumps(compare_servers(settings, {"suffix": "suffix", "ngram": "ngram"}, workload)))


if __name__ == "__main__":
    main()
