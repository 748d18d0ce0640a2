"""Measures how well the default settings learn a small real task: naming the intent of a bank customer's question.

It uses every eighth of Banking77's intents (arXiv:2003.04807) and every second row: 632 to train and 200 to test. The
run sets only the data file, the model, a system prompt and the method. The script fails if fewer than 80% of the
exported model's answers match exactly. The last line of stdout is one JSON object.

    python benchmarks/banking77.py FOLDER [--method lora] [--model HuggingFaceTB/SmolLM2-135M-Instruct]
"""

import argparse
import csv
import json
import tempfile
from pathlib import Path

from transformers import AutoModelForCausalLM, AutoTokenizer

import raylm

SYSTEM_PROMPT = "Name the intent."
MIN_ACCURACY = 0.8
BATCH_SIZE = 25
MAX_NEW_TOKENS = 24


def main() -> None:
    """Trains a model, and counts its correct answers on the test rows."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="folder with train.csv and test.csv")
    parser.add_argument("--method", default="lora", help="default: lora")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    options = parser.parse_args()
    train_rows = read_rows(options.data / "train.csv")
    test_rows = read_rows(options.data / "test.csv")
    with tempfile.TemporaryDirectory() as scratch:
        file = Path(scratch, "intents.jsonl")
        file.write_text("".join(json.dumps(row) + "\n" for row in train_rows))
        run = raylm.train(
            {
                "model.path": options.model,
                "data.train": file,
                "data.system": SYSTEM_PROMPT,
                "training.method": options.method,
                "run.dir": Path(scratch, "run"),
            }
        )
        assert run.export_dir is not None
        answers = generate_answers(run.export_dir, [row["prompt"] for row in test_rows])
    num_matches = sum(answer == row["response"] for answer, row in zip(answers, test_rows, strict=True))
    result = {
        "training rows": len(train_rows),
        "examples per step": run.data["examples_per_step"],
        "steps": run.steps,
        "test rows": len(test_rows),
        "exact matches": num_matches,
    }
    print(json.dumps(result))
    if num_matches < MIN_ACCURACY * len(test_rows):
        raise SystemExit(f"Fewer than {MIN_ACCURACY:.0%} of the answers match.")


def read_rows(file: Path) -> list[dict[str, str]]:
    """Returns every second row of every eighth intent in alphabetical order."""
    with file.open(newline="", encoding="utf-8") as lines:
        rows = [{"prompt": row["text"], "response": row["category"]} for row in csv.DictReader(lines)]
    intents = sorted({row["response"] for row in rows})[::8]
    return [row for row in rows if row["response"] in intents][::2]


def generate_answers(model_dir: str, questions: list[str]) -> list[str]:
    """Returns greedy completions from transformers. The exported chat template adds the system prompt."""
    tokenizer = AutoTokenizer.from_pretrained(model_dir, padding_side="left")
    model = AutoModelForCausalLM.from_pretrained(model_dir, dtype="float32")
    answers = []
    for start in range(0, len(questions), BATCH_SIZE):
        chats = [[{"role": "user", "content": question}] for question in questions[start : start + BATCH_SIZE]]
        inputs = tokenizer.apply_chat_template(chats, add_generation_prompt=True, padding=True, return_tensors="pt")
        output = model.generate(**inputs, do_sample=False, max_new_tokens=MAX_NEW_TOKENS)
        answers += tokenizer.batch_decode(output[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
    return [answer.strip() for answer in answers]


if __name__ == "__main__":
    main()
