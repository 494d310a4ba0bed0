"""How exceptions are packed and rebuilt on another node, and which parts are left out."""

import sys
import traceback
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path, PurePosixPath
from types import ModuleType
from typing import Any, NoReturn
from urllib.error import URLError
from uuid import UUID

import pytest

from clusterkit import NodeDown, RemoteError, message
from clusterkit.base.foreign_errors import add_note
from clusterkit.core.kernel.exceptions import RemoteTraceback, pack_exception, unpack_exception
from clusterkit.core.values import message_types
from clusterkit.core.values.payload import decode, encode


class KeywordOnlyError(Exception):
    def __init__(self, *, code: int) -> None:
        super().__init__(f"code {code}")
        self.code = code


class MuteError(Exception):
    def __str__(self) -> str:
        raise ZeroDivisionError


def crossed(error: BaseException) -> Exception:
    return unpack_exception(pack_exception(error))


@pytest.mark.parametrize(
    "error", [ValueError("x"), KeyError("k", 1), OSError(2, "none"), UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad")]
)
def test_a_builtin_is_rebuilt_by_its_constructor(error: Exception) -> None:
    again = crossed(error)
    assert type(again) is type(error)
    assert str(again) == str(error)
    assert isinstance(again.__cause__, RemoteTraceback)


def test_custom_exception_is_rebuilt_without_calling_init() -> None:
    again = crossed(KeywordOnlyError(code=7))
    assert isinstance(again, KeywordOnlyError)
    assert (again.code, again.args) == (7, ("code 7",))


def test_clusterkit_error_keeps_its_serialisable_attributes() -> None:
    again = crossed(NodeDown("gone", node=object(), target="a.b", executed="maybe", reason="left"))
    assert isinstance(again, NodeDown)
    assert (again.node, again.target, again.executed, again.reason) == (None, "a.b", "maybe", "left")


@pytest.mark.parametrize(
    "error", [StopIteration(1), StopAsyncIteration(), KeyboardInterrupt(), SystemExit(3), GeneratorExit()]
)
def test_control_flow_exceptions_arrive_as_remote_error(error: BaseException) -> None:
    assert type(crossed(error)) is RemoteError


def test_exception_whose_str_fails_still_arrives() -> None:
    packed = pack_exception(MuteError())
    assert "ZeroDivisionError" in decode(packed)["text"]
    assert isinstance(unpack_exception(packed), MuteError)


def test_exception_with_an_unserialisable_argument_is_also_a_remote_error() -> None:
    again = crossed(ValueError(object, "x"))
    assert isinstance(again, RemoteError)
    assert isinstance(again, ValueError)
    assert again.type_name == "ValueError"
    assert str(again) == "(<class 'object'>, 'x')"
    assert str(crossed(again)) == str(again), "also when it is passed on"


class SlottedError(Exception):
    __slots__ = ("code",)

    def __init__(self, code: int) -> None:
        super().__init__(f"code {code}")
        self.code = code


class FrozenError(Exception):
    """Rejects attribute assignment, and builds its text from an attribute that cannot be serialised."""

    def __init__(self, where: object) -> None:
        vars(self)["where"] = where

    def __setattr__(self, name: str, value: object) -> NoReturn:
        raise TypeError(f"{name} cannot be set")

    def __getattr__(self, name: str) -> Any:
        return vars(type(self))[name]

    def __str__(self) -> str:
        return f"at {self.where!r}"


class SeveralError(ExceptionGroup[Exception]):
    code = 0


@pytest.mark.parametrize(
    "value",
    [
        ("a", (1, [2])),
        {"a", 1},
        frozenset({b"x"}),
        {1: "one", ("x", "y"): 2},
        Decimal("1.50"),
        UUID(int=5),
        Path("a/b"),
        PurePosixPath("a/b"),
        date(2026, 2, 28),
        time(12, 30),
        datetime(2026, 2, 28, 12),  # noqa: DTZ001
        timedelta(days=-1, microseconds=3),
        1 << 70,
        2 + 3j,
        bytearray(b"x"),
        "caf\udce9",
        ValueError,
    ],
)
def test_arguments_and_attributes_keep_their_values_and_types(value: Any) -> None:
    error = KeyError(value)
    error.found = value  # type: ignore[attr-defined]
    again = crossed(error)
    assert type(again) is KeyError
    assert again.args == (value,)
    assert type(again.args[0]) is type(value)
    assert again.found == value  # type: ignore[attr-defined]


def test_an_exception_inside_another_arrives_with_it() -> None:
    again = crossed(URLError(FileNotFoundError(2, "No such file", "a.txt")))
    assert isinstance(again, URLError)
    assert isinstance(again.reason, FileNotFoundError)
    assert again.reason.filename == "a.txt"


def test_slots_and_notes_arrive() -> None:
    error = SlottedError(7)
    error.add_note("order 12")
    again = crossed(error)
    assert isinstance(again, SlottedError)
    assert (again.code, again.__notes__) == (7, ["order 12"])


def test_an_exception_that_refuses_attributes_arrives_and_can_be_read() -> None:
    error = FrozenError(object)
    again = crossed(error)
    assert isinstance(again, FrozenError)
    assert str(again) == str(error)
    add_note(again, "raised by bank.withdraw")
    assert "FrozenError" in "".join(traceback.format_exception(again))


def test_exception_group_subclass_keeps_its_class() -> None:
    group = SeveralError("several", [ValueError("x")])
    group.code = 3
    again = crossed(group)
    assert isinstance(again, SeveralError)
    assert (again.message, again.code, str(again.exceptions[0])) == ("several", 3, "x")


def test_oversized_attributes_are_omitted_and_the_rest_arrives() -> None:
    error = UnicodeDecodeError("utf-8", b"x" * 3_000_000, 0, 1, "why")
    error.code = 7  # type: ignore[attr-defined]
    error.page = "x" * 100_000  # type: ignore[attr-defined]
    packed = pack_exception(error, 64 << 10)
    assert len(packed) <= 64 << 10
    again = unpack_exception(packed)
    assert isinstance(again, UnicodeDecodeError)
    assert (again.code, hasattr(again, "page"), str(again)) == (7, False, str(error))  # type: ignore[attr-defined]


def test_a_class_of_a_script_is_found_where_the_script_is_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    script, imported = ModuleType("__main__"), ModuleType("bank")
    script.__file__ = "/srv/bank.py"
    for module in (script, imported):
        exec("class NoFunds(Exception): pass", vars(module))
    monkeypatch.setitem(sys.modules, "__main__", script)
    packed = pack_exception(script.NoFunds(5))
    assert decode(packed)["type"] == "__main__:NoFunds", "which members of other releases look for"
    monkeypatch.setitem(sys.modules, "bank", imported)
    assert type(unpack_exception(packed)) is imported.NoFunds
    packed = pack_exception(imported.NoFunds(5))
    monkeypatch.delitem(sys.modules, "bank")
    assert type(unpack_exception(packed)) is script.NoFunds


def test_an_exception_of_a_release_that_sent_less_is_rebuilt() -> None:
    told = {"type": "builtins:KeyError", "text": "('a', 1)", "traceback": "", "args": [["a", 1]], "attrs": {"code": 1}}
    again = unpack_exception(encode(told))
    assert type(again) is KeyError
    assert (again.args, vars(again)) == ((["a", 1],), {"code": 1})


def test_a_type_of_a_module_that_is_not_imported_is_never_imported() -> None:
    told = {"type": "antigravity:X", "text": "t", "traceback": "", "args": [], "attrs": {}}
    assert isinstance(unpack_exception(encode(told)), RemoteError)


@pytest.mark.parametrize(
    "type_name", ["builtins:eval", "os:system", "builtins:BaseException", "x", "", ":", "builtins:"]
)
def test_type_name_that_is_not_an_exception_class_is_not_called(type_name: str) -> None:
    told = {"type": type_name, "text": "t", "traceback": "", "args": ["1/0"], "attrs": {}}
    assert isinstance(unpack_exception(encode(told)), RemoteError)


@pytest.mark.parametrize("name", ["__class__", "__dict__", "__cause__", "with_traceback", "args", "add_note"])
def test_special_exception_attributes_cannot_be_overwritten(name: str) -> None:
    told: dict[str, Any] = {
        "type": "builtins:ValueError",
        "text": "t",
        "traceback": "",
        "args": ["a"],
        "attrs": {name: 1},
    }
    again = unpack_exception(encode(told))
    assert type(again) is ValueError
    assert again.args == ("a",)
    assert callable(again.with_traceback)


def test_a_long_traceback_keeps_its_end() -> None:
    again = crossed(ValueError("x" * 100_000 + "end"))
    assert isinstance(again.__cause__, RemoteTraceback)
    assert str(again.__cause__).rstrip().endswith("end")
    assert len(again.__cause__.text) <= 16 << 10


def test_exception_holding_an_unknown_message_type_still_arrives() -> None:
    @message(name="test.faults.Lost")
    @dataclass
    class Lost:
        key: str

    payload = pack_exception(LookupError("gone", Lost("k")))
    del message_types._types["test.faults.Lost"]
    error = unpack_exception(payload)
    assert isinstance(error, RemoteError)
    assert "gone" in str(error)
    assert "LookupError" in str(error)


def test_traceback_is_omitted_when_trace_is_false() -> None:
    payload = pack_exception(ValueError("no"), trace=False)
    assert b"Traceback" not in payload
    error = unpack_exception(payload)
    assert (type(error), str(error), error.__cause__) == (ValueError, "no", None)


def test_exception_group_arrives_with_its_nested_exceptions() -> None:
    inner = ExceptionGroup("inner", [KeyError("k"), KeywordOnlyError(code=3)])
    error = unpack_exception(pack_exception(ExceptionGroup("several (of them)", [ValueError("no"), inner])))
    assert isinstance(error, ExceptionGroup)
    assert error.message == "several (of them)"
    first, second = error.exceptions
    assert (type(first), str(first)) == (ValueError, "no")
    assert isinstance(second, ExceptionGroup)
    assert [type(each) for each in second.exceptions] == [KeyError, KeywordOnlyError]
    assert isinstance(error.__cause__, RemoteTraceback)
    assert "KeywordOnlyError" in error.__cause__.text


def test_huge_exception_group_is_truncated() -> None:
    group: ExceptionGroup[Exception] = ExceptionGroup("0", [ValueError("v")] * 100)
    for level in range(20):
        group = ExceptionGroup(str(level), [group, *[ValueError("w")] * 100])
    error = unpack_exception(pack_exception(group))
    assert isinstance(error, ExceptionGroup)
    assert 0 < len(error.exceptions) <= 64


def test_group_without_valid_exceptions_arrives_as_remote_error() -> None:
    told = {"type": "builtins:ExceptionGroup", "text": "t (1 sub-exception)", "traceback": "", "attrs": {}}
    assert isinstance(unpack_exception(encode({**told, "exceptions": []})), RemoteError)
    assert isinstance(unpack_exception(encode({**told, "exceptions": [1]})), RemoteError)
