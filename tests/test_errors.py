import pickle

import pytest

from raylm import errors
from raylm.errors import suggest_name


def test_a_message_says_where_what_and_what_to_do() -> None:
    error = errors.DataError("chat.json: instance 17", "role 'bot' is unknown.", "Rename it.")
    assert str(error) == "chat.json: instance 17: role 'bot' is unknown. Rename it."
    assert str(errors.DataError("chat.json", "is empty.")) == "chat.json: is empty."


KINDS = [k for k in vars(errors).values() if isinstance(k, type) and issubclass(k, errors.RaylmError)]


@pytest.mark.parametrize("kind", KINDS)
def test_errors_survive_pickling(kind: type[errors.RaylmError]) -> None:
    back = pickle.loads(pickle.dumps(kind("where", "what", "remedy")))  # noqa: S301
    assert type(back) is kind
    assert (back.where, back.problem, back.remedy) == ("where", "what", "remedy")


def test_the_reason_in_another_library_s_error() -> None:
    assert errors.first_line(OSError("\nno such file\nand more")) == "no such file"
    assert errors.first_line(ValueError()) == "ValueError"
    assert errors.last_line("Traceback:\n  line 3\nKeyError: 'x'\n\n") == "KeyError: 'x'"
    assert errors.last_line(OSError()) == ""


def test_a_long_list_of_choices_is_cut_short_but_searched_in_full() -> None:
    known = [f"task{number}" for number in range(1000)]
    assert suggest_name("unrelated", known).count("task") == 20
    assert "task999" in suggest_name("tsk999", known)
