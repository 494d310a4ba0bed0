"""Payloads that are packed at the same time do not mix, whether by threads or by the code of an object inside."""

import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from clusterkit.core.values import message_types
from clusterkit.core.values.message_types import message
from clusterkit.core.values.payload import decode, encode
from clusterkit.errors import UnsupportedPayload


@pytest.fixture(autouse=True)
def names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(message_types, "_types", dict(message_types._types))


def interrupted(meanwhile: Callable[[], None]) -> Any:
    """A message that runs something each time one of its fields is read."""

    @message(name="test.Interrupted")
    @dataclass
    class Interrupted:
        number: int

        def __getattribute__(self, name: str) -> Any:
            if name == "number":
                meanwhile()
            return super().__getattribute__(name)

    return Interrupted(5)


OTHERS: list[Any] = [{"other": [1, 2]}, [["x"]], (1, 2.5), {"a": {1: 2}}, [2**70]]


def pack_others() -> None:
    for other in OTHERS[:3]:
        assert decode(encode(other)) == (list(other) if isinstance(other, tuple) else other)
    for bad in OTHERS[3:]:
        with pytest.raises(UnsupportedPayload):
            encode(bad)


def test_the_code_of_an_object_may_pack_another_payload() -> None:
    value = interrupted(pack_others)
    assert [each.number for each in decode(encode([value, "end", value]))[::2]] == [5, 5]


def test_another_thread_may_pack_in_the_middle_of_a_payload() -> None:
    failures: list[BaseException] = []

    def in_a_thread() -> None:
        def work() -> None:
            try:
                pack_others()
            except BaseException as error:
                failures.append(error)

        thread = threading.Thread(target=work)
        thread.start()
        thread.join(10)
        assert not thread.is_alive()

    value = interrupted(in_a_thread)
    first, text, second = decode(encode([value, "end", value]))
    assert (first.number, text, second.number) == (5, "end", 5)
    assert not failures
