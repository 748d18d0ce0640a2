"""Compares the speed of raylm's tokenizing with the tokenizer alone and with `datasets.map`.

    python benchmarks/tokenizing.py [--tokenizer FOLDER] [--rows 120000] [--turns 1] [--rounds 3]

All three tokenize the same conversations with the same ChatML template and byte-level tokenizer:
- `encode_batch_fast` on rendered texts, the upper limit, because it does no parsing, rendering or masks
- `datasets.map` with `apply_chat_template` and two processes
- raylm on a Ray with two CPUs: it indexes the file, tokenizes its pieces, and writes them to an empty cache

raylm tokenizes the file twice in each round, on a new Ray. The first pass includes the start of Ray and of its workers.
The second pass finds the workers running, and is compared with the others. From it and from `datasets.map`, the time
for eight conversations is subtracted, which is their setup. The three take turns (rounds.py). If RAYLM_SHARED is set,
it contains the conversations (Alpaca and GSM8K, repeated) and GPT-2's tokenizer. Otherwise, they are generated. The
last line of stdout is one JSON object.
"""

import argparse
import gc
import json
import os
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import chain, cycle, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil

sys.path.insert(0, str(Path(__file__).parents[1]))

from benchmarks.rounds import NUM_ROUNDS, take_turns
from raylm.cluster.connection import connect_to_ray
from raylm.config.data import DataConfig
from raylm.utils.environment import set_default_variables

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

Chat = list[dict[str, str]]

SHARED = Path(os.environ.get("RAYLM_SHARED", "/nonexistent"))
CHATML = (
    "{% for message in messages %}<|im_start|>{{ message['role'] }}\n{{ message['content'] }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
CHATML_WITH_MASKS = CHATML.replace(
    "{{ message['content'] }}<|im_end|>",
    "{% if message['role'] == 'assistant' %}{% generation %}{{ message['content'] }}<|im_end|>{% endgeneration %}"
    "{% else %}{{ message['content'] }}<|im_end|>{% endif %}",
)
NUM_CPUS = 2
SAMPLE_INTERVAL_S = 0.1


@dataclass(slots=True)
class ProcessUsage:
    """What a process has used while it was watched.

    Attributes:
        name: Its last title, such as `ray::Feeder`.
        peak_mib: Resident memory without shared pages, so without libraries and Ray's object store.
    """

    name: str = ""
    cpu_s: float = 0.0
    peak_mib: float = 0.0


@contextmanager
def watch_processes() -> Iterator[dict[int, ProcessUsage]]:
    """Yields the usage of this process and of the descendants that start within the block, by process id. It is
    complete after the block. The processes are sampled, because Ray does not report the CPU time of ended workers."""
    this_process = psutil.Process()
    earlier_children = set(this_process.children(recursive=True))
    usages: dict[int, ProcessUsage] = {}
    is_over = threading.Event()
    start_cpu_s = time.process_time()

    def sample() -> None:
        for process in {this_process, *this_process.children(recursive=True)} - earlier_children:
            with suppress(psutil.Error), process.oneshot():
                usage = usages.setdefault(process.pid, ProcessUsage())
                memory = process.memory_info()
                usage.peak_mib = max(usage.peak_mib, (memory.rss - memory.shared) / 2**20)
                usage.cpu_s = process.cpu_times().user + process.cpu_times().system
                usage.name = process.name()

    def watch() -> None:
        while not is_over.wait(SAMPLE_INTERVAL_S):
            sample()
        sample()
        usages[this_process.pid].cpu_s = time.process_time() - start_cpu_s - time.thread_time()

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield usages
    finally:
        is_over.set()
        thread.join()


def make_chat(question: str, answer: str) -> Chat:
    """Returns a conversation of one turn."""
    return [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]


def load_chats() -> list[Chat]:
    """Returns some thousand conversations of about 180 tokens."""
    files = [SHARED / "gsm8k_train_alpaca_format.json", SHARED / "llamafactory-demo/alpaca_en_demo.json"]
    if all(file.is_file() for file in files):
        rows = [row for file in files for row in json.loads(file.read_text())]
        return [make_chat(f"{row['instruction']}\n{row.get('input') or ''}".strip(), row["output"]) for row in rows]
    text = "the model answers a question about numbers and words with care while reading long stories"
    words = text.split()
    questions = [" ".join(words[(n * k) % len(words)] for k in range(40 + n % 60)) for n in range(8000)]
    answers = [" ".join(words[: 5 + n % 9] * (4 + n % 16)) for n in range(8000)]
    # The numbers make each turn unique, because raylm would encode a repeated one only once.
    return [make_chat(f"{n} {questions[n]}", f"{n} {answers[n]}") for n in range(8000)]


def load_tokenizer(chats: Sequence[Chat], folder: str | None = None) -> "PreTrainedTokenizerBase":
    """Returns a tokenizer with ChatML: the one in a folder, else GPT-2's, else one that is trained on the chats."""
    from transformers import AutoTokenizer

    from tests.support.tiny_model import build_tokenizer

    gpt2 = SHARED / "tokenizers/gpt2"
    if folder or gpt2.is_dir():
        tokenizer = AutoTokenizer.from_pretrained(folder or gpt2)
        tokenizer.add_special_tokens({"additional_special_tokens": ["<|im_start|>", "<|im_end|>"]})
    else:
        tokenizer = build_tokenizer().train_new_from_iterator(map(render_chat, chats), 1000, show_progress=False)
    tokenizer.chat_template = CHATML
    return tokenizer


def render_chat(chat: Chat) -> str:
    """Returns a conversation in ChatML."""
    return "".join(f"<|im_start|>{message['role']}\n{message['content']}<|im_end|>\n" for message in chat)


def format_rows(chats: Iterable[Chat]) -> Iterator[str]:
    """Yields the lines of a file of JSON Lines. They are ASCII, so each character is a byte."""
    return (json.dumps({"messages": chat}) + "\n" for chat in chats)


def measure_tokenizer(tokenizer: "PreTrainedTokenizerBase", chats: Sequence[Chat]) -> float:
    """Returns the tokens/s of the tokenizer alone."""
    texts = list(map(render_chat, chats))
    started = time.perf_counter()
    encodings = tokenizer.backend_tokenizer.encode_batch_fast(texts, add_special_tokens=False)
    return sum(len(encoding.ids) for encoding in encodings) / (time.perf_counter() - started)


def measure_datasets_map(tokenizer: "PreTrainedTokenizerBase", chats: Sequence[Chat]) -> float:
    """Returns the tokens/s of `datasets.map`, without the time that it needs for eight conversations."""
    import datasets

    datasets.disable_caching()
    datasets.disable_progress_bars()

    def encode(batch: dict[str, Any]) -> dict[str, Any]:
        encoded = tokenizer.apply_chat_template(
            batch["messages"], chat_template=CHATML_WITH_MASKS, return_dict=True, return_assistant_tokens_mask=True
        )
        return {"input_ids": encoded["input_ids"], "assistant_masks": encoded["assistant_masks"]}

    seconds = []
    for part in (chats[:8], chats):
        dataset = datasets.Dataset.from_dict({"messages": part})
        with set_default_variables({"TOKENIZERS_PARALLELISM": "false"}):
            started = time.perf_counter()
            tokenized = dataset.map(encode, batched=True, num_proc=NUM_CPUS, remove_columns=["messages"])
            seconds.append(time.perf_counter() - started)
    return sum(map(len, tokenized["input_ids"])) / (seconds[1] - seconds[0])


def tokenize_with_raylm(file: Path, tokenizer_folder: Path) -> int:
    """Reads all windows of a file with an empty cache, as a run with `training.num_epochs` does. Returns the number of
    tokens."""
    from raylm.data.dataset import Use, open_dataset
    from raylm.data.streaming.window_reader import WindowReader, split_into_windows
    from raylm.data.tokenization.source import TokenizerSource

    with tempfile.TemporaryDirectory() as scratch:
        config = DataConfig.model_validate({"train": str(file), "cache": scratch})
        source = TokenizerSource(str(tokenizer_folder), "benchmark")
        files = open_dataset(config.train, Use.EXAMPLES, "data", config=config, model=source)
        dataset = split_into_windows(files, Path(scratch))
        return sum(report.tokens for _, report in WindowReader(dataset, "benchmark").read_all())


def measure_raylm(file: Path, tokenizer_folder: Path) -> tuple[float, float]:
    """Returns the tokens/s of two passes. The first includes starting Ray."""
    started = time.perf_counter()
    with connect_to_ray(None, num_cpus=NUM_CPUS):
        num_tokens = tokenize_with_raylm(file, tokenizer_folder)
        repeated = time.perf_counter()
        tokenize_with_raylm(file, tokenizer_folder)
        ended = time.perf_counter()
        tokenize_with_raylm(file.with_stem("few"), tokenizer_folder)
        setup_s = time.perf_counter() - ended
        return num_tokens / (repeated - started), num_tokens / (ended - repeated - setup_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokenizer")
    parser.add_argument("--rows", type=int, default=120_000)
    parser.add_argument("--turns", type=int, default=1, help="assistant turns in each conversation")
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    options = parser.parse_args()
    exchanges = cycle(load_chats())
    chats = [list(chain.from_iterable(islice(exchanges, options.turns))) for _ in range(options.rows)]
    tokenizer = load_tokenizer(chats, options.tokenizer)
    first_pass_rates: list[float] = []
    with tempfile.TemporaryDirectory() as scratch:
        file = Path(scratch) / "chats.jsonl"
        file.write_text("".join(format_rows(chats)))
        file.with_stem("few").write_text("".join(format_rows(chats[:8])))
        tokenizer_folder = Path(scratch) / "tokenizer"
        tokenizer.save_pretrained(tokenizer_folder)
        gc.freeze()  # else each garbage collection would visit all conversations

        def measure_second_pass() -> float:
            first, second = measure_raylm(file, tokenizer_folder)
            first_pass_rates.append(first)
            return second

        turns = {
            "raylm": measure_second_pass,
            "datasets.map": lambda: measure_datasets_map(tokenizer, chats),
            "the tokenizer alone": lambda: measure_tokenizer(tokenizer, chats),
        }
        rates = take_turns(turns, options.rounds)
    print(json.dumps({"rounds": {"tokens/s": {**rates, "raylm, with the start of Ray": first_pass_rates}}}))


if __name__ == "__main__":
    main()
