"""A ring forgets its oldest former members, and none of them comes back."""

import pytest

from clusterkit.base.identity import draw_incarnation
from clusterkit.core.gossip.members import State
from clusterkit.core.gossip.protocol import upkeep
from clusterkit.core.gossip.protocol.events import Insert, Leave, Remove, SetWeight, StartAgain
from clusterkit.core.gossip.protocol.messages import FullState, ProbeAck, pack, unpack
from clusterkit.core.gossip.replication.frames import MembershipVerdict
from tests.unit.gossip.memberships import START, WALL, Mesh, node_of

KEPT = 3
NOW = draw_incarnation(int((WALL + START) * 1000), 0)
"""The incarnation of a node that starts when the test does. Small incarnations are years old."""


@pytest.fixture(autouse=True)
def few_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upkeep, "_KEPT_NAMES", KEPT)


def join(mesh: Mesh, name: str, incarnation: int, members: str = "ab", **options) -> None:
    mesh.start(name, incarnation, seeds=True, **options)
    for member in members:
        mesh.link(name, member)
        mesh.run()


def come_and_go(mesh: Mesh, count: int, incarnation: int = 100) -> None:
    """Let nodes with new names join, and then leave or be removed."""
    for number in range(count):
        name = f"w{incarnation + number}"
        join(mesh, name, incarnation + number)
        mesh.step(*((name, Leave()) if number % 2 else ("b", Remove(name))))
        mesh.run()
        mesh.kill(name)


def remembered(mesh: Mesh, name: str) -> set[str]:
    """Return every name that occurs in the state of a member."""
    full = mesh[name].ring.full()
    names = {*full.entries, *full.fences, *full.clock.floors, *(writer.name for writer in full.clock.counts)}
    return names.union(*full.log.values()) - {"clusterkit.horizon"}


def cut_off_and_forget(mesh: Mesh, names: str) -> None:
    for name in names:
        mesh.unlink(name, "a")
        mesh.unlink(name, "b")
        mesh.step("a", Remove(name))
    come_and_go(mesh, 2 * KEPT)
    mesh.wait(15)
    assert remembered(mesh, "a").isdisjoint(names)


def test_the_state_stays_small_however_many_names_come_and_go() -> None:
    mesh, sizes = Mesh("a", "b"), []
    for incarnation in range(1_000, 11_000, 1_000):
        come_and_go(mesh, 2 * KEPT, incarnation)
        mesh.wait(15)
        assert mesh.agree()
        assert remembered(mesh, "a") == remembered(mesh, "b") == {"a", "b", *(f"w{incarnation + n}" for n in (3, 4, 5))}
        sizes.append(len(pack(FullState(mesh["b"].ring.full()))))
    assert max(sizes) < 1.1 * sizes[0]
    assert mesh.views() == {name: {"a": State.ALIVE, "b": State.ALIVE} for name in "ab"}


def test_names_that_started_recently_are_kept() -> None:
    mesh = Mesh("a", "b")
    come_and_go(mesh, 3 * KEPT, NOW)
    mesh.wait(15)
    assert len(mesh["a"].ring.map.fences) == 3 * KEPT


def test_nothing_is_forgotten_without_the_consent_of_every_member() -> None:
    mesh = Mesh("a", "b")
    mesh.passes = lambda _, __, message: not (isinstance(message, ProbeAck) and message.number == upkeep.CONSENT)
    come_and_go(mesh, 3 * KEPT)
    mesh.hear("a", mesh["b"].me, ProbeAck(upkeep.CONSENT, (1, 2)))  # with another state
    mesh.wait(15)
    assert len(mesh["a"].ring.map.fences) == 3 * KEPT

    mesh.hear("a", mesh["b"].me, ProbeAck(upkeep.CONSENT, mesh["b"].digests))
    come_and_go(mesh, 1, 200)  # the consent was for an earlier view
    mesh.wait(15)
    assert len(mesh["a"].ring.map.fences) == 3 * KEPT + 1


def test_a_forgotten_member_that_still_runs_learns_that_it_was_removed() -> None:
    mesh = Mesh("a", "b", "c")
    cut_off_and_forget(mesh, "c")
    mesh.link("a", "c")
    mesh.wait(5)
    assert mesh["c"].stopped is MembershipVerdict.REMOVED
    assert "c" not in remembered(mesh, "a")

    mesh.step("a", Insert(node_of("c"), None))
    assert mesh["a"].ring.entry("c").incarnation > mesh["a"].ring.clock().horizon


def test_the_old_members_of_another_ring_are_removed_at_a_merge_and_can_join_again() -> None:
    mesh = Mesh("a", "b")
    come_and_go(mesh, 2 * KEPT)
    mesh.wait(15)
    mesh.start("x", 11)
    mesh.link("x", "a")
    mesh.wait(5)
    assert mesh["x"].stopped is MembershipVerdict.REMOVED
    mesh.kill("x")
    join(mesh, "x", NOW)
    mesh.wait(15)
    assert mesh.views() == {name: dict.fromkeys("abx", State.ALIVE) for name in "abx"}


def test_a_stale_peer_does_not_bring_a_forgotten_member_back() -> None:
    mesh = Mesh("a", "b", "c")
    cut_off_and_forget(mesh, "c")
    join(mesh, "d", NOW, "c")
    change = mesh["d"].ring.update("c", 5, WALL)  # an entry of c under a dot that the others have never seen
    mesh.forget()
    mesh.link("d", "a")
    mesh.link("d", "b")
    mesh["a"].ring.deliver(change, WALL)
    mesh.wait(15)
    assert mesh.views("abd") == {name: dict.fromkeys("abd", State.ALIVE) for name in "abd"}
    assert mesh["a"].digests == mesh["b"].digests == mesh["d"].digests
    assert "Joined c" not in mesh.told("a") + mesh.told("b")
    assert mesh["c"].stopped is MembershipVerdict.REMOVED


@pytest.mark.parametrize("incarnation", [11, NOW], ids=["clock far behind", "right clock"])
def test_a_forgotten_member_joins_again_without_its_saved_state(incarnation: int) -> None:
    mesh = Mesh("a", "b", "c", "d")
    saved = unpack(pack(FullState(mesh["c"].ring.full()))).full
    cut_off_and_forget(mesh, "cd")
    mesh.kill("c")
    mesh.kill("d")
    join(mesh, "c", incarnation, "a", saved=saved)
    [again] = mesh.of("c", StartAgain)
    mesh.kill("c")
    join(mesh, "c", again.after + 1)
    mesh.wait(15)
    assert mesh.views() == {name: dict.fromkeys("abc", State.ALIVE) for name in "abc"}
    assert mesh.agree()


def test_the_writer_of_a_current_entry_is_remembered() -> None:
    mesh = Mesh("a", "b", "c")
    mesh.step("c", SetWeight("b", 7))
    mesh.step("c", Leave())
    mesh.run()
    mesh.kill("c")
    come_and_go(mesh, 2 * KEPT)
    mesh.wait(15)
    assert remembered(mesh, "b") == {"a", "b", "c", "w103", "w104", "w105"}
    assert mesh["a"].members["b"].weight == 7


def test_an_old_member_is_not_mistaken_for_a_forgotten_one() -> None:
    mesh = Mesh("a", "b")
    come_and_go(mesh, 2 * KEPT)
    mesh.wait(15)
    saved = mesh["b"].ring.full()
    assert saved.clock.horizon > mesh["a"].me.incarnation
    mesh.kill("b")
    join(mesh, "b", NOW, "a", saved=saved)
    join(mesh, "c", NOW)
    mesh.wait(15)
    assert mesh.of("b", StartAgain) == mesh.of("c", StartAgain) == []
    assert mesh.views() == {name: dict.fromkeys("abc", State.ALIVE) for name in "abc"}
    assert mesh.agree()


def test_the_floor_of_a_member_that_had_restarted_is_forgotten_too() -> None:
    mesh = Mesh("a", "b", "c")
    mesh.kill("c")
    join(mesh, "c", 11)
    mesh.wait(15)
    assert mesh["b"].ring.clock().floors == {"c": 11}
    cut_off_and_forget(mesh, "c")
    assert mesh["a"].digests == mesh["b"].digests
