"""Writes a laptop-sized subset of Banking77 (arXiv:2003.04807, CC BY 4.0) to the current folder.

    python prepare.py [FOLDER_WITH_THE_CSV_FILES]

train.jsonl and test.jsonl come from the dataset's own splits. base_prompt.txt lists the intents for the base model,
which has no other way to know them.
"""

import sys
from pathlib import Path

import pandas as pd

SOURCE = "https://raw.githubusercontent.com/PolyAI-LDN/task-specific-datasets/master/banking_data"
ROWS_PER_INTENT = {"train": 30, "test": 20}

if __name__ == "__main__":
    source = sys.argv[1] if len(sys.argv) > 1 else SOURCE
    splits = {name: pd.read_csv(f"{source}/{name}.csv") for name in ROWS_PER_INTENT}
    intents = sorted(set(splits["train"].category))[::8]  # 10 of the 77
    for name, rows in splits.items():
        subset = rows[rows.category.isin(intents)].groupby("category").sample(ROWS_PER_INTENT[name], random_state=0)
        subset.to_json(f"{name}.jsonl", orient="records", lines=True)
    Path("base_prompt.txt").write_text(f"Name the intent. Answer with exactly one of {', '.join(intents)}.")
