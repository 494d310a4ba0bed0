"""The order of probes, and the probes in flight."""

from random import Random

from clusterkit.core.gossip.liveness import probes as module
from clusterkit.core.gossip.liveness.probes import Probes, Rotation


def test_only_an_answer_from_the_target_ends_a_probe() -> None:
    probes = Probes()
    probe = probes.begin("b", (7, 0), now=1.0, due=1.3)
    assert probes.take(probe.number, "c") is None
    assert probes.take(99, "b") is None
    assert probes.take(probe.number, "b") is probe
    assert (len(probes), probes.is_probing("b"), probes.deadline) == (0, False, None)


def test_relayed_probe_is_kept_apart_from_own_probes() -> None:
    probes = Probes()
    relay = probes.relay("b", ("a", 5), now=1.0, due=1.3)
    own = probes.begin("b", (7, 0), now=1.0, due=1.2)
    assert (probes.own(relay.number), probes.own(own.number), probes.own(99)) == (None, own, None)
    assert probes.deadline == 1.2
    probes.end(relay)
    assert probes.is_probing("b")


def test_numbers_are_never_used_again() -> None:
    probes = Probes()
    first = probes.begin("b", (7, 0), now=1.0, due=1.3).number
    probes.clear()
    assert probes.begin("b", (7, 0), now=1.0, due=1.3).number > first


def test_expired_probes_are_due() -> None:
    probes = Probes()
    early, late = (probes.begin(name, (7, 0), now=1.0, due=due) for name, due in (("b", 1.3), ("c", 1.4)))
    assert (probes.due(1.2), probes.due(1.3), probes.due(1.5)) == ([], [early], [early, late])


def test_forget_drops_own_probes_and_keeps_relayed_probes() -> None:
    probes = Probes()
    probes.begin("b", (7, 0), now=1.0, due=1.3)
    relay = probes.relay("b", ("a", 5), now=1.0, due=1.3)
    probes.forget("b")
    probes.forget("b")
    assert probes.due(2.0) == [relay]


def test_silent_helpers_exclude_those_that_sent_a_nack() -> None:
    probe = Probes().begin("b", (7, 0), now=1.0, due=1.3)
    assert probe.silent_helpers == []
    probe.helpers = ("c", "d")
    probe.nacks["c"] = None
    assert probe.silent_helpers == ["d"]


def test_probe_table_is_full_at_its_limit() -> None:
    probes = Probes()
    for number in range(module._MAX_PROBES):
        assert not probes.is_full
        probes.relay("b", ("a", number), now=1.0, due=1.3)
    assert probes.is_full


def rotation(names: str = "abcdefgh", seed: int = 1) -> Rotation:
    one = Rotation(Random(seed))
    for name in names:
        one.add(name)
    return one


def taken(one: Rotation, count: int) -> list[str | None]:
    return [one.next(lambda name: True) for _ in range(count)]


def test_rotation_picks_each_member_once_per_round_in_varying_order() -> None:
    one = rotation()
    rounds = [taken(one, 8) for _ in range(5)]
    assert all(sorted(map(str, each)) == list("abcdefgh") for each in rounds)
    assert len({tuple(each) for each in rounds}) > 1


def test_member_added_twice_is_picked_once_per_round() -> None:
    one = rotation("ab")
    one.add("a")
    assert (len(one), sorted(map(str, taken(one, 2)))) == (2, ["a", "b"])


def test_new_member_is_picked_in_the_current_round() -> None:
    for seed in range(20):
        one = rotation("abcd", seed)
        first = taken(one, 2)
        one.add("e")
        assert sorted(map(str, [*first, *taken(one, 3)])) == list("abcde")


def test_discarding_a_member_does_not_skip_other_members() -> None:
    for seed in range(20):
        one = rotation("abcd", seed)
        first = taken(one, 2)
        one.discard("a")
        one.discard("a")
        rest = taken(one, 3 if first.count("a") == 0 else 2)
        assert "a" not in rest
        assert set("bcd") <= {*map(str, first), *map(str, rest)}
        assert "a" not in one
        assert list(one) == list("bcd")


def test_rotation_picks_only_members_that_match_the_filter() -> None:
    one = rotation()
    assert {one.next(lambda name: name in "cd") for _ in range(10)} == {"c", "d"}
    assert one.next(lambda name: False) is None
    assert Rotation(Random(1)).next(lambda name: True) is None
