"""Compares the speed of raylm's tokenizing with `datasets.map`, on short and long chats.

    python benchmarks/tokenizing.py [--exchanges 2000] [--rows 30000] [--rounds 3]

Both sides turn the same chats into tokens and loss masks with SmolLM2's tokenizer, and take turns (rounds.py):
- raylm reads and parses a file, and writes the tokens to an empty cache. Its first pass, which loads the tokenizer,
  isn't timed.
- `datasets.map` calls `apply_chat_template` on rows in memory, with `{% generation %}` tags added to the template. Its
  time for eight chats is subtracted as its setup.

First, one thread tokenizes `--exchanges` questions and answers, as chats of 1, 8 and 40 turns, with SmolLM2's template
and Qwen 3's. Qwen 3's rewrites earlier turns, so raylm makes a sequence for each turn, while `datasets.map` makes one
per chat with TRL's variant of it. Both rates count only the latter's tokens.

Then two processes tokenize `--rows` chats of one turn, which is the plain `tokens/s`. raylm uses Ray Data for this, and
Ray keeps running while `datasets.map` has its turn.

If RAYLM_SHARED is set, the chats come from Alpaca and GSM8K. Otherwise, they're generated. The last line of stdout is
one JSON object.

raylm's lead comes from `fastokens`. Transformers can be patched to use it too, but it lacks the offsets that
`apply_chat_template` needs for masks. A machine with GPUs also tokenizes on its CPUs.
"""

import argparse
import gc
import json
import os
import random
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib.metadata import distribution
from itertools import chain, cycle, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil
import pyarrow.compute as pc

sys.path.insert(0, str(Path(__file__).parents[1]))

from benchmarks.rounds import NUM_ROUNDS, summarize_rounds, take_turns
from raylm.cluster.connection import connect_to_ray
from raylm.config.data import DataConfig
from raylm.data.dataset import Use, open_dataset
from raylm.data.streaming.pipeline import ONE_THREAD
from raylm.data.streaming.window_reader import WindowReader, split_into_windows
from raylm.data.tokenization.source import TokenizerSource

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

Chat = list[dict[str, str]]

SHARED = Path(os.environ.get("RAYLM_SHARED", "/nonexistent"))
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
CHATML = (
    "{% for message in messages %}<|im_start|>{{ message['role'] }}\n{{ message['content'] }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
TURNS = (1, 8, 40)
MAX_SEQ_LEN = 32_768
"""Long enough for every chat."""
NUM_CPUS = 2
SAMPLE_INTERVAL_S = 0.1


@dataclass(frozen=True)
class Template:
    """A model's chat template, and its variant with `{% generation %}` tags."""

    original: str
    tagged: str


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


def load_tokenizer(chats: Sequence[Chat]) -> "PreTrainedTokenizerBase":
    """Returns a tokenizer with ChatML: GPT-2's, or else one that is trained on the chats."""
    from transformers import AutoTokenizer

    from tests.support.tiny_model import build_tokenizer

    gpt2 = SHARED / "tokenizers/gpt2"
    if gpt2.is_dir():
        tokenizer = AutoTokenizer.from_pretrained(gpt2)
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


def list_templates(smollm2: str) -> dict[str, Template]:
    """Returns the compared templates by name, given the source of SmolLM2's."""
    turn = smollm2[smollm2.index("{{'<|im_start|>' + message") : smollm2.index("{% endfor %}")]
    tagged_turn = (
        "{% if message['role'] == 'assistant' %}{% generation %}TURN{% endgeneration %}{% else %}TURN{% endif %}"
    )
    trl = Path(str(distribution("trl").locate_file("trl/chat_templates")))
    return {
        "SmolLM2": Template(smollm2, smollm2.replace(turn, tagged_turn.replace("TURN", turn))),
        "Qwen 3": Template((trl / "qwen3.jinja").read_text(), (trl / "qwen3_training.jinja").read_text()),
    }


def make_chats(num_chats: int, num_turns: int) -> list[Chat]:
    """Returns chats whose turns repeat only after thousands of others."""
    exchanges = load_chats()
    random.Random(0).shuffle(exchanges)
    endless = cycle(exchanges)
    return [list(chain.from_iterable(islice(endless, num_turns))) for _ in range(num_chats)]


def time_datasets_map(
    tokenizer: "PreTrainedTokenizerBase", template: str, chats: Sequence[Chat], num_processes: int | None
) -> tuple[float, int]:
    """Returns the seconds that `datasets.map` takes without its setup, and the number of tokens."""
    import datasets

    datasets.disable_caching()
    datasets.disable_progress_bars()

    def encode(batch: dict[str, Any]) -> dict[str, Any]:
        encoded = tokenizer.apply_chat_template(
            batch["messages"], chat_template=template, return_dict=True, return_assistant_tokens_mask=True
        )
        return {"input_ids": encoded["input_ids"], "assistant_masks": encoded["assistant_masks"]}

    seconds = []
    for part in ([chat[:2] for chat in chats[:8]], chats):
        dataset = datasets.Dataset.from_dict({"messages": part})
        started = time.perf_counter()
        tokenized = dataset.map(encode, batched=True, num_proc=num_processes, remove_columns=["messages"])
        seconds.append(time.perf_counter() - started)
    return seconds[1] - seconds[0], pc.sum(pc.list_value_length(tokenized.data["input_ids"])).as_py()


def prepare_raylm(folder: Path, chats: Sequence[Chat], *, on_ray: bool) -> Callable[[], float]:
    """Returns a function that tokenizes the chats with the tokenizer in `folder`, and returns the seconds it took."""
    file = folder / "chats.jsonl"
    file.write_text("".join(format_rows(chats)))
    cache = folder / "cache"
    config = DataConfig.model_validate({"train": str(file), "cache": str(cache), "max_seq_len": MAX_SEQ_LEN})
    files = open_dataset(config.train, Use.EXAMPLES, "data", config=config, model=TokenizerSource(str(folder), MODEL))
    reader = WindowReader(split_into_windows(files, folder, uses_ray="always" if on_ray else "never"), "benchmark")

    def tokenize() -> float:
        shutil.rmtree(cache)
        started = time.perf_counter()
        num_used = sum(report.used for _, report in reader.read_all())
        seconds = time.perf_counter() - started
        assert num_used == len(chats)
        assert reader.origin.startswith("tokenized")
        return seconds

    return tokenize


def compare(
    tokenizer: "PreTrainedTokenizerBase", template: Template, chats: Sequence[Chat], num_rounds: int, *, on_ray: bool
) -> dict[str, list[float]]:
    """Returns each side's tokens/s in each round."""
    num_tokens = 0

    def time_peer() -> float:
        nonlocal num_tokens
        seconds, num_tokens = time_datasets_map(tokenizer, template.tagged, chats, NUM_CPUS if on_ray else None)
        return seconds

    with tempfile.TemporaryDirectory() as folder:
        tokenizer.chat_template = template.original
        tokenizer.save_pretrained(folder)
        time_raylm = prepare_raylm(Path(folder), chats, on_ray=on_ray)
        time_raylm()
        gc.freeze()  # else each garbage collection would visit all chats
        seconds = take_turns({"raylm": time_raylm, "datasets.map": time_peer}, num_rounds)
    return summarize_rounds(seconds, lambda each: num_tokens / each)


def main() -> None:
    from transformers import AutoTokenizer

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--exchanges", type=int, default=2000, help="questions and answers for one thread")
    parser.add_argument("--rows", type=int, default=30_000, help="chats for two processes")
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    options = parser.parse_args()
    os.environ.update(ONE_THREAD)
    tokenizer = AutoTokenizer.from_pretrained(MODEL, model_max_length=MAX_SEQ_LEN)
    templates = list_templates(tokenizer.chat_template)
    rounds = {}
    for name, template in templates.items():
        for num_turns in TURNS:
            chats = make_chats(options.exchanges // num_turns, num_turns)
            quantity = f"tokens/s, one thread, {name}, {num_turns}-turn chats"
            rounds[quantity] = compare(tokenizer, template, chats, options.rounds, on_ray=False)
    with connect_to_ray(None, num_cpus=NUM_CPUS):
        chats = make_chats(options.rows, 1)
        rounds["tokens/s"] = compare(tokenizer, templates["SmolLM2"], chats, options.rounds, on_ray=True)
    print(json.dumps({"rounds": rounds}))


if __name__ == "__main__":
    main()
