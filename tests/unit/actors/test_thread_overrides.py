"""An override of a method that runs in a thread cannot end up blocking the event loop."""

import pytest

from clusterkit import GenServer, alarm, call, cast, on

DECORATORS = [call(thread=True), cast(thread=True), on("fetch", thread=True), alarm(thread=True)]


def plain():
    def fetch(self, data=None): ...

    return fetch


async def fetch(self, data=None): ...


@pytest.mark.parametrize("decorate", DECORATORS)
def test_a_plain_override_is_refused(decorate):
    base = type("Base", (GenServer,), {"fetch": decorate(plain())})
    with pytest.raises(TypeError, match=r"Child\.fetch .* thread=True"):
        type("Child", (base,), {"fetch": plain()})
    with pytest.raises(TypeError, match="thread=True"):
        type("Child", (type("Mixin", (), {"fetch": plain()}), base), {})


@pytest.mark.parametrize("decorate", DECORATORS)
def test_an_override_may_be_async_or_repeat_the_decorator(decorate):
    base = type("Base", (GenServer,), {"fetch": decorate(plain())})
    type("Child", (base,), {"fetch": fetch})
    type("Child", (base,), {"fetch": decorate(plain())})


def test_a_decorator_without_a_thread_chooses_the_event_loop():
    base = type("Base", (GenServer,), {"fetch": on("fetch", thread=True)(plain())})
    child = type("Child", (base,), {"fetch": on("fetch")(plain())})
    type("Grandchild", (child,), {"fetch": plain()})
