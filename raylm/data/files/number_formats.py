"""Writes a cell's value as Excel shows it, with English separators. Dates are always in ISO form."""

import datetime
import re
from decimal import ROUND_HALF_UP, Decimal, localcontext
from functools import lru_cache

_DECORATION = re.compile(r'"([^"]*)"|\\(.)|\[\$([^\]-]*)[^\]]*\]|([^\w#?.,%;@/\[*])|[_*].|\[[A-Za-z]{3,}\d*\]')
"""Literal text and currency symbols, in a group, or else padding and colors, which aren't text."""
_LOCALE = re.compile(r"\[\$-[^\]]*\]")
_NUMBER = re.compile(r"(?P<whole>[#,]*[0,]*[#0])(?:\.(?P<zeros>0*)(?P<optional>#*))?")


def format_plain(value: object) -> str:
    """Returns a value without its cell's format. Excel stores every number as a float, and shows 15 digits."""
    if isinstance(value, float):
        return format(Decimal(f"{value:.15g}"), "f")
    if isinstance(value, datetime.datetime | datetime.time):
        return str(value).removesuffix(":00")
    return str(value).upper() if isinstance(value, bool) else str(value)


def format_shown(value: object, code: str) -> str | None:
    """Returns a value in the number format `code`, such as `$#,##0.00`, or None if that isn't supported."""
    if isinstance(value, datetime.date | datetime.time):
        return _format_moment(value, _DECORATION.sub("", code).lower())
    if isinstance(value, str | bool) or _LOCALE.sub("", code).lower() in ("general", "@"):
        return format_plain(value)
    if not isinstance(value, int | float) or re.search(r"\[[<=>]", code):
        return None
    sections = code.split(";")  # for positive numbers, negative ones and zero
    position = 1 if value < 0 else 2
    if value <= 0 and position < len(sections):
        return _format_number(abs(Decimal(format_plain(value))), sections[position])
    return _format_number(Decimal(format_plain(value)), sections[0])


def _format_moment(value: datetime.date | datetime.time, code: str) -> str:
    """A time without a date may be a duration, so it keeps its format's parts: `00:03` would look like 3 seconds."""
    if isinstance(value, datetime.date):
        moment = datetime.datetime.fromisoformat(value.isoformat())
        if not re.search("[hs]", code):
            return str(moment.date())
        if re.search("[dy]", code):
            return format_plain(moment)
        value = moment.time()
    if "s" not in code:
        return format_plain(value)
    return str(value) if "h" in code or value.hour else str(value).removeprefix("00:")


def _format_number(number: Decimal, section: str) -> str | None:
    masked = _mask(section)
    digits = _NUMBER.search(masked)
    if not digits:  # such as the dash that accountants write for zero
        return None if masked.strip(" ?") or number else _unquote(section).replace("?", "").strip()
    if (masked[: digits.start()] + masked[digits.end() :]).strip() not in ("", "%"):
        return None
    zeros = len(digits["zeros"] or "")
    with localcontext(rounding=ROUND_HALF_UP):
        text = f"{abs(number) * (100 if '%' in masked else 1):.{zeros + len(digits['optional'] or '')}f}"
    whole, point, fraction = text.partition(".")
    whole = whole.lstrip("0").zfill(digits["whole"].count("0"))
    if "," in digits["whole"]:
        whole = re.sub(r"\B(?=(\d{3})+$)", ",", whole)
    body = whole + point + fraction.rstrip("0").ljust(zeros, "0")
    sign = "-" if number < 0 and float(text) else ""
    return sign + (_unquote(section[: digits.start()]) + body + _unquote(section[digits.end() :])).strip()


@lru_cache
def _mask(section: str) -> str:
    return _DECORATION.sub(lambda match: " " * len(match[0]), section)


def _unquote(text: str) -> str:
    return _DECORATION.sub(r"\1\2\3\4", text)
