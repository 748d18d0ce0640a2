"""Compares the time of the search for near duplicates with the time of tokenizing the same rows.

    python benchmarks/near_duplicates.py [--rows 100000] [--rounds 3]

Both read a file of conversations with an empty cache, on a Ray with two CPUs whose workers are running. The search
finds the shared text, computes the signatures, and compares all rows with each other. The conversations are those of
tokenizing.py. Their prompts are shuffled word by word, so that they are different, and 1 % are copies of another row
with one word changed in 30. Each time is the median over rounds in which the two take turns. The last line of stdout is
one JSON object.
"""

import argparse
import gc
import json
import random
import sys
import tempfile
import time
from itertools import cycle, islice
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parents[1]))

from benchmarks.tokenizing import (
    NUM_CPUS,
    Chat,
    format_rows,
    load_chats,
    load_tokenizer,
    make_chat,
    tokenize_with_raylm,
)
from raylm.config.data import DataConfig
from raylm.data.duplicates.datasets import open_texts
from raylm.data.duplicates.search import DuplicateSearch
from raylm.data.sources.resolve import list_files
from raylm.utils.cluster import connect_to_ray

WORDS_PER_CHANGE = 30
WARM_UP_ROWS = 10_000


def make_chats(num_rows: int, num_copies: int) -> list[Chat]:
    """Returns conversations, of which the last `num_copies` nearly repeat an earlier one."""
    rng = random.Random(0)
    chats = []
    for question, answer in islice(cycle(load_chats()), num_rows - num_copies):
        words = question["content"].split()
        chats.append(make_chat(" ".join(rng.sample(words, len(words))), answer["content"]))
    long_chats = [chat for chat in chats if len(chat[0]["content"].split()) >= WORDS_PER_CHANGE]
    for question, answer in rng.sample(long_chats, num_copies):
        words = question["content"].split()
        for position in rng.sample(range(len(words)), len(words) // WORDS_PER_CHANGE):
            words[position] = "changed"
        chats.append(make_chat(" ".join(words), answer["content"]))
    return chats


def search_file(file: Path) -> list[int]:
    """Returns the indices of the rows that nearly repeat an earlier one."""
    config = DataConfig.model_validate({"train": str(file), "cache": False})
    with open_texts(list_files(config.train), config, seed=0) as texts:
        return DuplicateSearch(texts).find_within().ids


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    num_copies = options.rows // 100
    chats = make_chats(options.rows, num_copies)
    tokenizing_s = []
    search_s = []
    with tempfile.TemporaryDirectory() as scratch, connect_to_ray(None, num_cpus=NUM_CPUS):
        file = Path(scratch) / "chats.jsonl"
        tokenizer_folder = Path(scratch) / "tokenizer"
        load_tokenizer(chats[:WARM_UP_ROWS]).save_pretrained(tokenizer_folder)
        file.write_text("".join(format_rows(chats[:WARM_UP_ROWS])))
        tokenize_with_raylm(file, tokenizer_folder)  # starts the workers
        file.write_text("".join(format_rows(chats)))
        gc.freeze()  # else each garbage collection would visit all conversations
        for number in range(options.rounds):
            started = time.perf_counter()
            tokenize_with_raylm(file, tokenizer_folder)
            tokenizing_s.append(time.perf_counter() - started)
            started = time.perf_counter()
            rows = search_file(file)
            search_s.append(time.perf_counter() - started)
            print(f"round {number}: tokenizing {tokenizing_s[-1]:.1f} s, search {search_s[-1]:.1f} s", flush=True)
    result = {
        "rows": options.rows,
        "search, s": round(median(search_s), 1),
        "tokenizing, s": round(median(tokenizing_s), 1),
        "time compared with tokenizing": round(median(search_s) / median(tokenizing_s), 2),
        "fraction of copies found": round(sum(row >= options.rows - num_copies for row in rows) / num_copies, 3),
    }
    print(json.dumps(result))


if __name__ == "__main__":
    main()
