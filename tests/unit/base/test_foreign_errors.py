"""Exceptions that raise on every access can still be read, modified and printed."""

import traceback
import urllib.error
from typing import Any, NoReturn

import pytest

from clusterkit.base.foreign_errors import (
    UnprintableError,
    add_note,
    args_of,
    cause_of,
    copy_history,
    dict_of,
    is_own_name,
    module_of,
    name_of,
    notes_of,
    printable,
    set_args,
    set_cause,
    set_state,
    state_of,
    text_of,
    trace_of,
)


def refuse(*_: object) -> NoReturn:
    raise SystemExit


class HostileError(Exception):
    """Raises `SystemExit`, which `except Exception` does not catch, on every access."""

    __slots__ = ("code", "unset")

    __getattribute__ = __setattr__ = __str__ = __repr__ = refuse


def raised(error: BaseException) -> BaseException:
    try:
        raise error
    except BaseException as caught:
        return caught


def test_an_exception_that_refuses_everything_takes_attributes_notes_and_a_cause() -> None:
    error, cause = HostileError("a", 1), ValueError("why")
    set_state(error, "code", 7)
    set_state(error, "colour", "red")
    set_args(error, ("b",))
    set_cause(error, cause)
    add_note(error, "one")
    add_note(error, "two")
    assert state_of(error) == {"code": 7, "colour": "red"}
    assert dict_of(error) == {"colour": "red", "__notes__": ["one", "two"]}
    assert args_of(error) == ("b",)
    assert notes_of(error) == ["one", "two"]
    assert (module_of(error), name_of(error)) == (__name__, "HostileError")
    assert BaseException.__dict__["__cause__"].__get__(error) is cause_of(error) is cause


def test_unprintable_exception_is_replaced_by_a_printable_stand_in() -> None:
    error = raised(HostileError())
    assert text_of(error) == "<no text: its __str__ raised SystemExit>"
    assert "in raised" in trace_of(error)
    assert "HostileError" in trace_of(error)
    shown = printable(error)
    assert isinstance(shown, UnprintableError)
    assert "HostileError" in str(shown)
    assert "in raised" in "".join(traceback.format_exception(shown))


def test_an_exception_that_can_be_printed_is_logged_as_it_is() -> None:
    error = raised(ValueError("x"))
    assert printable(error) is error
    assert trace_of(error).endswith("ValueError: x\n")


def test_text_of_returns_a_plain_str() -> None:
    class Text(str):
        __slots__ = ()

        def encode(self, *_: object) -> NoReturn:
            raise SystemExit

    class OddError(Exception):
        def __str__(self) -> str:
            return Text("odd")

    assert type(text_of(OddError())) is str


def test_notes_that_are_not_a_list_of_strings_are_ignored() -> None:
    error = ValueError()
    error.__notes__ = "not a list"  # type: ignore[assignment]
    assert notes_of(error) == []
    error.__notes__ = ["one", 2]  # type: ignore[list-item]
    assert notes_of(error) == ["one"]


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (OSError(2, "no", "a", None, "b"), {"errno": 2, "strerror": "no", "filename": "a", "filename2": "b"}),
        (BlockingIOError(11, "later", 3), {"errno": 11, "strerror": "later", "characters_written": 3}),
        (ImportError("x", name="n", path="p"), {"msg": "x", "name": "n", "path": "p"}),
        (urllib.error.URLError("x"), {"reason": "x"}),
    ],
)
def test_builtin_exceptions_hold_more_than_their_arguments(error: Exception, state: dict[str, Any]) -> None:
    assert state_of(error) == state


def test_a_value_that_a_slot_refuses_is_left_out() -> None:
    error = BlockingIOError(11, "later", 3)
    set_state(error, "characters_written", "not a number")
    assert error.characters_written == 3


@pytest.mark.parametrize(("name", "is_own"), [("code", True), ("__class__", False), ("args", False), (5, False)])
def test_own_names_exclude_the_attributes_common_to_all_exceptions(name: object, is_own: bool) -> None:
    assert is_own_name(name) == is_own


@pytest.mark.parametrize("notes", [[], ["first"]])
def test_a_copy_gets_the_history_and_notes_of_its_own(notes):
    source, target, cause = ValueError(), ValueError(), KeyError()
    source.__cause__, source.code = cause, 7
    for note in notes:
        source.add_note(note)
    copy_history(source, target)
    target.add_note("later")
    assert (target.__cause__, target.code, target.__notes__) == (cause, 7, [*notes, "later"])
    assert getattr(source, "__notes__", []) == notes
