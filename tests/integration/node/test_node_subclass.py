"""A subclass of `Node` works like any other subclass in Python, but may not reuse the names of its state."""

import pytest

from clusterkit import GenServer, Node, call


class Shop(Node):
    def __init__(self, address):
        super().__init__(address, cookie="the cookie of a subclass")
        self.steps = []

    async def __aenter__(self):
        await super().__aenter__()
        self.steps.append("opened")
        return self

    async def aclose(self, **options):
        self.steps.append("closing")
        await super().aclose(**options)


class Clerk(GenServer):
    @call
    async def note(self, step: str) -> None:
        self.node.steps.append(step)


async def test_a_subclass_keeps_its_overrides_and_attributes_and_its_actors_see_them():
    async with Shop("shop@127.0.0.1:0") as shop:
        await (await shop.start(Clerk())).call(Clerk.note, "served")
    assert shop.steps == ["opened", "served", "closing"]


def test_an_override_that_the_open_node_would_hide_is_refused():
    with pytest.raises(TypeError, match=r"Tenant .*: store, topic\. Rename"):

        class Tenant(Node):
            def store(self, name):
                return super().store(f"acme.{name}")

            def topic(self, name):
                return super().topic(f"acme:{name}")


def test_attributes_that_the_node_uses_itself_are_refused():
    with pytest.raises(TypeError, match=r"Service .*: _keys, database, shards\. Rename"):

        class Service(Node):
            def __init__(self):
                super().__init__("service")
                self.shards = 4
                self.database = "orders"
                self._keys = set()
                self.steps = []


def test_an_override_in_a_mixin_is_refused_too():
    class Prefixed:
        def store(self, name):
            return super().store(f"acme.{name}")

    with pytest.raises(TypeError, match=r"Tenant .*: store\. Rename"):

        class Tenant(Prefixed, Node):
            pass
