"""The order of probes, and the probes in flight."""

from random import Random

from clusterkit.gossip.liveness import probes as module
from clusterkit.gossip.liveness.probes import Probes, Rotation


def test_a_probe_ends_with_the_answer_of_its_target_alone() -> None:
    probes = Probes()
    probe = probes.begin("b", (7, 0), now=1.0, due=1.3)
    assert probes.take(probe.number, "c") is None
    assert probes.take(99, "b") is None
    assert probes.take(probe.number, "b") is probe
    assert (len(probes), probes.is_probing("b"), probes.deadline) == (0, False, None)


def test_a_relay_is_not_our_own() -> None:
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


def test_those_whose_time_is_over_are_due_until_they_end() -> None:
    probes = Probes()
    early, late = (probes.begin(name, (7, 0), now=1.0, due=due) for name, due in (("b", 1.3), ("c", 1.4)))
    assert (probes.due(1.2), probes.due(1.3), probes.due(1.5)) == ([], [early], [early, late])


def test_a_target_of_no_interest_is_probed_no_more_but_for_others() -> None:
    probes = Probes()
    probes.begin("b", (7, 0), now=1.0, due=1.3)
    relay = probes.relay("b", ("a", 5), now=1.0, due=1.3)
    probes.forget("b")
    probes.forget("b")
    assert probes.due(2.0) == [relay]


def test_helpers_that_said_nothing_are_told_from_those_that_said_no() -> None:
    probe = Probes().begin("b", (7, 0), now=1.0, due=1.3)
    assert probe.silent_helpers == []
    probe.helpers = ("c", "d")
    probe.nacks["c"] = None
    assert probe.silent_helpers == ["d"]


def test_there_is_a_bound() -> None:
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


def test_each_is_chosen_once_in_a_round_and_rounds_differ() -> None:
    one = rotation()
    rounds = [taken(one, 8) for _ in range(5)]
    assert all(sorted(map(str, each)) == list("abcdefgh") for each in rounds)
    assert len({tuple(each) for each in rounds}) > 1


def test_one_added_twice_has_one_turn() -> None:
    one = rotation("ab")
    one.add("a")
    assert (len(one), sorted(map(str, taken(one, 2)))) == (2, ["a", "b"])


def test_a_new_one_takes_its_place_in_the_round_under_way() -> None:
    for seed in range(20):
        one = rotation("abcd", seed)
        first = taken(one, 2)
        one.add("e")
        assert sorted(map(str, [*first, *taken(one, 3)])) == list("abcde")


def test_one_that_leaves_takes_nobody_else_out() -> None:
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


def test_only_the_wanted_are_chosen_and_none_if_there_are_none() -> None:
    one = rotation()
    assert {one.next(lambda name: name in "cd") for _ in range(10)} == {"c", "d"}
    assert one.next(lambda name: False) is None
    assert Rotation(Random(1)).next(lambda name: True) is None
