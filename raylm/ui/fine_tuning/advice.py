"""Adapts raylm's error messages for people who have the form or the fine-tuning API, but no command line.

One rule covers every message: a setting in FIELDS gets the name the reader knows, and a suggestion that needs any other
setting, or a command, is left out. It works on text because a job's error comes from another process. The first
sentence states the problem, so it always stays, and a job's log keeps the original.
"""

import re
from typing import get_args

from raylm.config.base import flatten_settings
from raylm.config.data import SourceConfig
from raylm.config.train import TrainConfig
from raylm.ui.fine_tuning.fields import FIELDS
from raylm.ui.fine_tuning.request import JobObjective

_KEYS = flatten_settings(TrainConfig.model_validate({"model": {"path": "model"}, "data": {"train": "data"}}))
_KEY = "|".join(re.escape(key) for key in _KEYS if "." in key)
_SETTING = re.compile(rf"(?<![\w./'-])({_KEY})(?!\.?\w)")
_DATASET_KEY = "|".join(SourceConfig.model_fields.keys() - {"columns"})
_COMMAND_OR_DATASET_KEY = re.compile(rf"\b(?:new|another|Set) output\b|\boutput=|`raylm |`({_DATASET_KEY})[`:]")
_COLUMNS = re.compile(r"`columns[`:]|, columns: \{")
_OBJECTIVES = re.compile(r"(?<=objective\.name=)\w+( or \w+)*")
_SENTENCE_END = re.compile(r"(?<=[.?]) (?=[A-Z`])")
_SEPARATOR = re.compile(rf"(, or |, and |; |, (?={_KEY})| or (?=(?:\w+ )?(?:{_KEY})))")
_CONTINUATIONS = ("a ", "an ", "in ", "to ", "with ")
"""A clause that starts like this depends on the one before it."""


def adapt_for_page(message: str) -> str:
    """Returns a message that only advises what the form can do, using its labels."""
    problem, *advice = _select_sentences(message)
    advice = ["Choose a role for each column you want to use." if _COLUMNS.search(text) else text for text in advice]
    message = " ".join([problem, *dict.fromkeys(advice)])
    message = _rename_settings(message, {key: f"“{field.label}”" for key, field in FIELDS.items()})
    return message.replace("”=", "” = ")


def adapt_for_api(message: str) -> str:
    """Returns a message that only advises what a request can do, using its field names."""
    message = " ".join(_select_sentences(message)).replace("objective.name=sft", "objective.name=supervised")
    return _rename_settings(message, {key: field.name for key, field in FIELDS.items()})


def _rename_settings(message: str, names: dict[str, str]) -> str:
    return _SETTING.sub(lambda key: names.get(key[0], key[0]), message)


def _select_sentences(message: str) -> list[str]:
    problem, *advice = _SENTENCE_END.split(message)
    return [problem, *filter(None, map(_select_clauses, advice))]


def _select_clauses(sentence: str) -> str:
    """Returns a sentence with only the alternatives that a job can follow, or "" if there are none."""
    sentence = _OBJECTIVES.sub(lambda names: _select_objectives(names[0]) or names[0], sentence)
    if _is_possible(sentence) or "--trust-remote-code" in sentence:  # only the command line can grant trust
        return sentence
    lead, colon, alternatives = sentence.partition(": ")
    if not colon or not _is_possible(lead + colon):
        lead = ""
        alternatives = sentence
    parts = ["", *_SEPARATOR.split(alternatives.removesuffix("."))]
    kept = ""
    is_kept = True
    for separator, clause in zip(parts[::2], parts[1::2], strict=True):
        is_kept = _is_possible(clause) and (is_kept or not clause.startswith(_CONTINUATIONS))
        if is_kept:
            kept += separator + clause if kept else clause
    if not kept:
        return ""
    if lead:
        return f"{lead}: {kept}."
    return f"{kept}." if _SETTING.match(kept) else f"{kept[0].upper()}{kept[1:]}."


def _is_possible(advice: str) -> bool:
    return (
        all(key in FIELDS for key in _SETTING.findall(advice))
        and all(_select_objectives(names[0]) for names in _OBJECTIVES.finditer(advice))
        and not _COMMAND_OR_DATASET_KEY.search(advice)
    )


def _select_objectives(names: str) -> str:
    return " or ".join(name for name in names.split(" or ") if name in get_args(JobObjective))
