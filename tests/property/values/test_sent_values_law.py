"""A value that is sent under its annotation arrives as it was sent, or the sender gets an error that names the place.

An example is a generated type, one of its values, and the place of the sender. It travels on every way of a capability.
An error is allowed only where `sent_programs` predicts one. The examples of one test share a simulated cluster.
"""

import asyncio
from contextlib import AsyncExitStack, aclosing, contextmanager
from itertools import count, product

import hypothesis
import pytest
from hypothesis import strategies as st

from clusterkit import NotSaved, connect
from clusterkit.core.values.field_checks import Mismatch
from clusterkit.core.values.signatures import ArgumentsCodec
from clusterkit.testing import SimCluster, SimulationLoop, sim_cluster
from tests.integration.values.matrix.forms import shape
from tests.property.values.sent_programs import Program, programs
from tests.property.values.sent_ways import HOST, OTHER, WAYS, Trip, error_attribute
from tests.support.marks import long

EXAMPLES = {"shards": 25, "messages": 100, "store": 25, "cache": 15, "jobs": 10, "by key": 20, "restart": 2}
PLACES = "own node", "another node", "client"
GROWS = """@dataclass
class Grows:
    part: Any
    serial: int = 0
    def __post_init__(self):
        self.part += 1"""
RARE = [  # each has broken the law, and few seeds draw it
    Program("list[str] | list[datetime]", "[datetime(2026, 1, 1, 0, 30, tzinfo=ZoneInfo('Europe/Berlin'))]"),
    Program("list[int] | list[tuple[UUID]]", "[(UUID(int=5),)]"),
    Program("Deposit | Withdrawal", "Withdrawal(30)"),
    Program("list[int] | list[Grows]", "[Grows(np.array([1]))]", classes=(GROWS,)),
    Program("Grows", "Grows(np.array(7))", classes=(GROWS,)),
    Program("datetime", "datetime(2026, 1, 1, tzinfo=UTC, fold=1)"),
    Program("Moment", "Moment(2026, 1, 1, tzinfo=timezone(timedelta(hours=1), 'CET'))"),
    Program("datetime", "Unnamed(2026, 1, 1, tzinfo=timezone(timedelta(hours=1), 'CET'))"),
]


class Cluster:
    """Two members and a client. Unlike other simulated nodes, they copy only the local messages that real ones do."""

    def __init__(self, runner):
        self.run = runner.run
        self._numbers = count()
        self._passed = set()

    async def open(self, stack):
        self.sim = sim = await stack.enter_async_context(SimCluster([OTHER, HOST]))
        client = connect([sim.address(OTHER)], cookie=sim_cluster.COOKIE, network=sim.world.network("script"))
        self.client = await stack.enter_async_context(client)

    async def violations(self, capability, program, place):
        via = {"own node": self.sim[HOST], "another node": self.sim[OTHER], "client": self.client}[place]
        trip = Trip(program, self.sim, via, f"trip{next(self._numbers)}")
        if capability == "messages":
            await trip.host.start(trip.Server(), name=trip.name)

        found = []
        for way in WAYS[capability]:
            if way.travel is error_attribute and (program.refused or not program.fits_an_error):
                continue
            if violation := await follow(trip, way):
                found.append(f"{way.travel.__name__}, {place}: the value {violation}")
        return found

    def check(self, capability, program, place):
        if (capability, program, place) in self._passed:  # different draws often give the same program
            return
        found = self.run(self.violations(capability, program, place))
        assert not found, "\n".join([str(program), *found])
        self._passed.add((capability, program, place))


@contextmanager
def open_cluster(seed):
    loop, stack = SimulationLoop(seed), AsyncExitStack()
    with pytest.MonkeyPatch.context() as patch, asyncio.Runner(loop_factory=lambda: loop) as runner:
        patch.setattr(sim_cluster, "look_remote", lambda _: None)
        cluster = Cluster(runner)
        try:
            cluster.run(cluster.open(stack))
            yield cluster
        finally:
            cluster.run(stack.aclose())


async def follow(trip, way):
    """Return the violation of the law on one way, or None."""
    program, arrivals = trip.program, 0
    expected = shape(program.evaluate(program.value.replace("Unnamed(", "datetime(")))
    try:
        async with asyncio.timeout(120), aclosing(way.travel(trip)) as values:
            async for value in values:
                trip.spoil()
                arrivals += 1
                if shape(value) != expected:
                    return f"arrives changed: {shape(value)}, and not {expected}"
    except Exception as error:
        if not program.refused or (way.refusal is NotSaved and program.can_be_saved):
            return f"is not delivered: {error!r}"
        if not isinstance(error, way.refusal):
            return f"is refused with another error: {error!r}"
        if not any(way.root + path in str(error) for path in program.refused):
            return f"is refused without its place {way.root}{program.refused[0]}: {error}"
        return None
    return None if arrivals else "is not delivered"


@pytest.mark.law
@pytest.mark.parametrize("seed", [0, *map(long, range(1, 31))])
@pytest.mark.parametrize("capability", EXAMPLES)
def test_a_value_arrives_as_it_was_sent(capability, seed):
    @hypothesis.seed(f"{capability} {seed}")
    @hypothesis.settings(max_examples=EXAMPLES[capability], database=None)
    @hypothesis.given(programs(), st.sampled_from(PLACES))
    def check(program, place):
        cluster.check(capability, program, place)

    with open_cluster(seed) as cluster:
        check()


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    def refuse(*_):
        raise Mismatch("it is refused")

    plants.setattr(ArgumentsCodec, "pack", refuse)
    with open_cluster(0) as cluster:
        program = Program("Decimal", "Decimal(1)")
        plants.find("is not delivered", lambda _: cluster.run(cluster.violations("messages", program, PLACES[0])), [0])


def test_rare_values_arrive_as_they_were_sent():
    with open_cluster(0) as cluster:
        found = [
            f"{program}\n{violation}"
            for program, capability in product(RARE, ["messages", "by key"])
            for violation in cluster.run(cluster.violations(capability, program, "another node"))[:1]
        ]
    assert not found, "\n\n".join(found)


def test_the_simulation_copies_nothing_that_a_real_node_would_share():
    async def is_shared():
        trip = Trip(Program("list[int]", "[1]"), cluster.sim, None, "shared")
        server = await trip.host.start(trip.Server(), name=trip.name)
        await server.proxy.take(value := trip.new())
        return trip.received.pop() is value

    with open_cluster(0) as cluster:
        assert cluster.run(is_shared())
