"""Formats lists, counts, settings, times, tables and shell commands for messages."""

import json
import re
import shlex
import textwrap
import time
from collections.abc import Collection, Iterable, Sequence

_LABEL_WIDTH = 16
_TEXT_WIDTH = 80 - _LABEL_WIDTH
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\ud800-\udfff]")
"""All but tabs and newlines. Surrogates stand for the bytes of a file name that isn't UTF-8."""


def escape_controls(text: str) -> str:
    r"""Spells out the characters that a terminal would act on, such as `\u001b` for Escape.

    The spelling is JSON's, so a JSON document keeps its values. Escaping twice changes nothing.
    """
    return _CONTROL.sub(lambda match: json.dumps(match[0])[1:-1], text)


def format_command(words: Iterable[str]) -> str:
    """Returns a command for the user to copy into a shell."""
    return " ".join(map(quote_argument, words))


def quote_argument(value: object) -> str:
    r"""Returns a value as one word of a suggested command.

    Control characters can't be copied from a terminal, so a word that has any is spelled like `$'a\011b'`, which Bash
    and Zsh understand.
    """
    word = str(value)
    if not _CONTROL.search(word) and "\t" not in word and "\n" not in word:
        return shlex.quote(word)
    return "$'" + "".join(map(_spell_for_shell, word)) + "'"


def _spell_for_shell(character: str) -> str:
    if character.isprintable() and character not in "'\\!":
        return character
    errors = "surrogateescape" if "\udc80" <= character <= "\udcff" else "surrogatepass"
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors=errors))


def shorten_text(text: str, max_chars: int) -> str:
    """Returns a text's first `max_chars` characters, followed by an ellipsis if it has more."""
    return text if len(text) <= max_chars else f"{text[:max_chars]}…"


def format_count(number: float, noun: str) -> str:
    """Returns a number with a noun: `1 trial`, `2 trials`, `1,156 tokens`, `0.5 GPUs`."""
    amount = f"{number:,}" if isinstance(number, int) else f"{number:g}"
    if number == 1:
        return f"{amount} {noun}"
    ending = "es" if noun.endswith("h") else "s"
    return f"{amount} {noun}{ending}"


def format_value(value: object) -> str:
    """Formats a setting for tables and messages, numbers with four digits."""
    if isinstance(value, float):
        return f"{value:.4g}"
    return "null" if value is None else str(value).replace("True", "true").replace("False", "false")


def format_percent(fraction: float) -> str:
    """Formats a fraction of the fine-tuning update: `94%`, or `89.9%` when just below the 90% threshold."""
    if 0.895 <= fraction < 0.9:
        return f"{int(1000 * fraction) / 10}%"
    return f"{100 * fraction:.0f}%"


def format_gib(num_bytes: float) -> str:
    """Returns a number of bytes in GiB, without the unit."""
    return f"{num_bytes / 2**30:.2f}"


def format_date(unix_time: float) -> str:
    """Returns a moment in local time, as `2026-08-31 14:05`."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(unix_time))


def format_duration(seconds: float) -> str:
    """Returns a duration as `0:08`, `1:34` or `2:03:04`."""
    minutes, whole_seconds = divmod(max(0, int(seconds)), 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours}:{minutes:02}:{whole_seconds:02}"
    return f"{minutes}:{whole_seconds:02}"


def format_speed(tokens_per_second: float) -> str:
    """Returns a throughput as `12,346 tokens/s` or `0.33 tokens/s`."""
    return f"{tokens_per_second:,.0f} tokens/s" if tokens_per_second >= 10 else f"{tokens_per_second:.2g} tokens/s"


def align_columns(rows: Sequence[Sequence[str]]) -> list[str]:
    """Returns the rows of a table as lines of text with aligned columns."""
    rows = [list(map(escape_controls, row)) for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


def format_labeled(rows: Sequence[tuple[str, str]]) -> str:
    """Returns each label beside its text, as in the summaries that commands print. Texts wrap at 80 columns, except for
    raylm's commands, which must survive being copied."""
    lines = []
    for label, value in rows:
        text = escape_controls(value)
        parts = [text]
        if not text.startswith(("raylm ", "raylm.")):
            parts = textwrap.wrap(text, _TEXT_WIDTH, break_long_words=False, break_on_hyphens=False)
        lines.append(f"{label:<{_LABEL_WIDTH}}" + f"\n{'':<{_LABEL_WIDTH}}".join(parts))
    return "\n".join(lines)


def unwrap_labeled(text: str) -> str:
    """Rejoins the lines that `format_labeled` wrapped."""
    return re.sub(rf"\n {{{_LABEL_WIDTH}}}(?=\S)", " ", text)


def split_sentences(entries: Collection[str]) -> tuple[list[str], list[str]]:
    """Returns the phrases, which a message can list, and the full sentences, which start with a capital letter."""
    sentences = [entry for entry in entries if entry[:1].isupper()]
    return [entry for entry in entries if entry not in sentences], sentences
