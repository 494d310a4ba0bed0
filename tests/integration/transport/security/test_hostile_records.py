"""100,000 records corrupted on authenticated links: neither they nor any later record is accepted.

Most are sent between two protocol state machines, where a socket would add nothing, and the rest to a running node. The
suite runs a hundredth of them, and ``-m long`` runs all.
"""

from pathlib import Path
from random import Random

import pytest

from clusterkit.core.values.payload import encode
from clusterkit.core.wire.proof import Party, prepare_cookies
from clusterkit.errors import ProtocolError
from tests.integration.transport.security.hostile import AT_ONCE, besieged, swarm
from tests.integration.transport.security.hostile_visits import CASTS, a_true_one, spoil
from tests.integration.transport.security.hostile_wire import MUTATIONS, End, mutated, split
from tests.support.messages import pack_cast

BETWEEN_MACHINES, ON_SOCKETS = 90_000, 10_000
SCALES = [
    pytest.param(100, id="a hundredth"),
    pytest.param(1, id="all", marks=[pytest.mark.long, pytest.mark.timeout(1800)]),
]
[COOKIE] = prepare_cookies(bytes(32))
A, B = Party("node-a", 10, "prod"), Party("node-b", 20, "prod")
MESSAGES = 4


def note(number: int, size: int = 0) -> bytes:
    return pack_cast("witness", "note", encode([number]), encode({"fill": "x" * size}) if size else None)


class Link:
    """A recorded link between A and B with all its traffic; either end can be recreated."""

    def __init__(self, seed: str, encrypts: bool) -> None:
        self._seed, self._encrypts = seed, encrypts
        a, b = self._ends()
        hello = a.begin()
        chal = b.hear(hello)
        auth_i = a.hear(chal)
        auth_r = b.hear(auth_i)
        resume_i = a.hear(auth_r)
        resume_r = b.hear(resume_i)
        a.hear(resume_r)
        self._to_b, self._to_a = (hello, auth_i), (chal, auth_r)
        self.out = [resume_i, *self._say(a, b)]
        self.back = [resume_r, *self._say(b, a)]

    def _ends(self) -> tuple[End, End]:
        rng = Random(self._seed)
        dialling = End.dialling(A, COOKIE, rng, expected="node-b", encrypts=self._encrypts)
        return dialling, End.listening(B, COOKIE, rng, encrypts=self._encrypts)

    def _say(self, end: End, other: End) -> list[bytes]:
        rng, said = Random(f"{self._seed} {end.me.name}"), list[bytes]()
        for number in range(MESSAGES):
            for _ in range(rng.choice((1, 1, 3))):
                end.queue(note(number, rng.choice((0, 0, 40, 3000))))
            said += split(end.records())
        other.hear(b"".join(said))
        assert len(other.delivered) >= MESSAGES
        return said

    def anew(self, *, listening: bool) -> End:
        """One of the ends, proven again with the same nonces, before any record."""
        a, b = self._ends()
        end, heard = (b, self._to_b) if listening else (a, self._to_a)
        if not listening:
            end.begin()
        for data in heard:
            end.hear(data)
        return end

    def taken(self, records: list[bytes], *, listening: bool) -> list[object]:
        """Return what an end delivers from unmodified records."""
        end = self.anew(listening=listening)
        end.hear(b"".join(records))
        return end.delivered


@pytest.mark.parametrize("scale", SCALES)
@pytest.mark.parametrize("encrypts", [False, True], ids=["signed", "encrypted"])
def test_a_corrupted_record_and_all_later_records_are_rejected(scale: int, encrypts: bool) -> None:
    done = dict.fromkeys(MUTATIONS, 0)
    before = Link("the one before", encrypts)
    refused = 0
    for number in range(BETWEEN_MACHINES // scale // 6):
        link = Link(f"link {number}", encrypts)
        rng = Random(number)
        for listening in (True, False) * 3:
            true, back = (link.out, link.back) if listening else (link.back, link.out)
            others = before.out if listening else before.back
            name, data, good = mutated(rng, true, back, others)
            end = link.anew(listening=listening)
            end.hear(data)
            assert end.delivered == link.taken(true[:good], listening=listening), (number, name)
            assert end.error is None or isinstance(end.error, ProtocolError), (number, name)
            refused += end.error is not None
            done[name] += 1
        before = link
    assert min(done.values()) > sum(done.values()) / 50
    assert refused > 0.8 * sum(done.values())  # the others wait for the end of a record that is said to be longer


@pytest.mark.parametrize("scale", SCALES)
async def test_a_running_node_rejects_corrupted_records(scale: int, tmp_path: Path) -> None:
    async with besieged(tmp_path) as siege:
        others, back = await a_true_one(siege)
        names = [f"caller-{number}" for number in range(AT_ONCE)]
        free, sent = list(names), [CASTS]

        async def one(number: int) -> None:
            name = free.pop()  # another incarnation of a name would have to wait for the link of the one before
            sent.append(await spoil(siege, name, others, back))
            free.append(name)

        await swarm(range(ON_SOCKETS // scale), one)
        await siege.held(notes=sum(sent), callers=("before", *names))
