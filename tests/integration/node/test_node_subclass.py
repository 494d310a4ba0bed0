"""A subclass of `Node` works like any other subclass in Python."""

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
