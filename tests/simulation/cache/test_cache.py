"""The cache rules hold while the source changes and nodes fail, and each safeguard is needed.

The suite runs two seeds of `cache_rules`, and ``-m long -k thousands`` on this file runs 3,000. Rare situations are
scripted in `cache_scenarios`. To replay a failing seed with the full simulation report:
``pytest tests/simulation/cache/test_cache.py -k one_seed --seed 4711``. For one with a long split, add
``-m long``.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from functools import lru_cache, partial
from typing import Any

import pytest

from clusterkit import CallTimeout
from clusterkit.services.cache.group import CacheGroup
from clusterkit.services.cache.handover import Handover
from clusterkit.services.cache.invalidations import Invalidation, InvalidationLog
from clusterkit.services.cache.loads import Load, Loads
from clusterkit.services.cache.propagation import Propagation
from clusterkit.services.cache.requests import Requests
from clusterkit.services.cache.store import CacheEntry, CacheStore
from clusterkit.testing import simulate
from tests.simulation.cache import cache_scenarios as scenes
from tests.simulation.cache.cache_histories import broken_promises
from tests.simulation.cache.cache_programs import Caches
from tests.simulation.cache.cache_rules import caches_under_faults
from tests.support.marks import long
from tests.support.plants import Plants
from tests.support.seeds import violations_by_seed

pytestmark = pytest.mark.quick

SEEDS = 100
"""They are searched for a planted fault that its likely seed does not find."""
EVERY_RUN = 2
Scene = Callable[[], Coroutine[Any, Any, list[str]]]
Plant = Callable[[pytest.MonkeyPatch], None]


@pytest.fixture(autouse=True)
def few_words(caplog: pytest.LogCaptureFixture) -> None:
    """Log only errors, because hundreds of nodes are lost here."""
    caplog.set_level(logging.ERROR, logger="clusterkit")


@lru_cache(EVERY_RUN)
def played(seed: int) -> Caches:
    """Play a seed once for all tests that plant no fault."""
    return simulate(caches_under_faults, seed=seed)


def broken(seed: int) -> list[str]:
    """Return the rules that are broken under a seed."""
    return broken_promises(played(seed))


@pytest.mark.law
@pytest.mark.simulation
async def test_cache_rules_hold_for_one_seed() -> None:
    assert broken_promises(await caches_under_faults()) == []


@pytest.mark.slow
def test_cache_rules_hold_for_a_few_seeds() -> None:
    assert violations_by_seed(range(EVERY_RUN), broken) == {}


@pytest.mark.long
@pytest.mark.repeats("test_cache_rules_hold_for_one_seed")
@pytest.mark.timeout(4 * 3600)
def test_cache_rules_hold_for_thousands_of_seeds() -> None:
    assert violations_by_seed(range(3_000), broken) == {}


@pytest.mark.law
@pytest.mark.long
@pytest.mark.simulation
async def test_cache_rules_hold_for_one_seed_with_a_long_split() -> None:
    assert broken_promises(await caches_under_faults(long_split=True)) == []


@pytest.mark.long
@pytest.mark.repeats("test_cache_rules_hold_for_one_seed_with_a_long_split")
@pytest.mark.timeout(3600)
def test_cache_rules_hold_through_long_splits() -> None:
    scenario = partial(caches_under_faults, long_split=True)
    assert violations_by_seed(range(300), lambda seed: broken_promises(simulate(scenario, seed=seed))) == {}


@pytest.mark.slow
def test_a_seed_replays_its_trace() -> None:
    assert simulate(caches_under_faults, seed=1).trace == played(1).trace != played(0).trace


# -- by hand ------------------------------------------------------------------------------


SCENES: list[Scene] = [
    scenes.an_owner_that_stands_still,
    scenes.a_crowd_before_a_silent_owner,
    scenes.owners_in_a_circle,
    scenes.one_who_knows_asks_one_who_does_not,
    scenes.a_crowd_and_an_invalidation,
    scenes.two_invalidations_cross,
    scenes.two_ways_that_are_cut,
    scenes.a_way_that_is_cut_for_long,
    scenes.an_invalidator_that_dies,
    scenes.an_invalidator_that_begins_anew,
    scenes.an_invalidator_whose_clock_is_behind,
    scenes.a_new_life_takes_what_is_old,
    scenes.one_that_began_beyond_a_cut,
    scenes.one_that_began_beyond_a_cut_and_an_invalidator_that_died,
    scenes.one_who_was_out_of_the_ring,
    scenes.one_who_was_removed,
    scenes.more_than_anybody_remembers,
    scenes.a_load_that_is_overtaken,
]


@pytest.mark.slow
@pytest.mark.parametrize("scene", SCENES, ids=lambda scene: scene.__name__)
def test_each_scripted_scenario_passes_without_a_planted_fault(scene: Scene) -> None:
    assert simulate(scene) == []


def test_a_cold_key_is_loaded_once_for_many_concurrent_readers() -> None:
    assert {seed: wrong for seed in range(EVERY_RUN) if (wrong := simulate(scenes.cold_keys, seed=seed))} == {}


@pytest.mark.long
@pytest.mark.repeats("test_a_cold_key_is_loaded_once_for_many_concurrent_readers")
@pytest.mark.timeout(1200)
def test_a_cold_key_is_loaded_once_under_a_thousand_seeds() -> None:
    assert {seed: wrong for seed in range(1_000) if (wrong := simulate(scenes.cold_keys, seed=seed))} == {}


# -- the tests can see --------------------------------------------------------------------


def nothing_is_stale(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a value is stored although an invalidation overtook its load."""
    monkeypatch.setattr(InvalidationLog, "is_stale", lambda *_: False)


def questions_tell_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: requests carry no information about invalidations."""
    monkeypatch.setattr(InvalidationLog, "about", lambda *_: [])


def told_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: an invalidation is not resent to a node that missed it."""
    told = Propagation._deliver

    async def tell_once(self: Propagation, name: str, what: list[Invalidation]) -> bool:
        await told(self, name, what)
        return True

    monkeypatch.setattr(Propagation, "_deliver", tell_once)


def reached_before_it_knows(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a node counts as reached as soon as an invalidation is sent to it."""
    send = Propagation.send

    def send_and_count(self: Propagation, name: str, after: int) -> asyncio.Future[bool]:
        send(self, name, after)
        told: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        told.set_result(True)
        return told

    monkeypatch.setattr(Propagation, "send", send_and_count)


def overtaken_loads_are_joined(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a get after an invalidation joins the load that began before it."""
    monkeypatch.setattr(Loads, "forget", lambda *_: None)


def overtaken_questions_are_joined(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a get after an invalidation joins the remote request that began before it."""
    monkeypatch.setattr(Requests, "forget", lambda *_: None)


def copies_outlive_invalidations(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: an invalidation drops what a node owns, and no copies."""
    forget = CacheStore.forget

    def forget_own(self: CacheStore, what: Invalidation, now: float) -> None:
        copies = [(key, self.copies.peek(key)) for key in self.copies]
        forget(self, what, now)
        for key, entry in copies:
            assert entry is not None
            self.copies.put(key, entry, len(entry.body))

    monkeypatch.setattr(CacheStore, "forget", forget_own)


def copies_live_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a copy is served until something pushes it out."""
    monkeypatch.setattr(CacheStore, "find_copy", lambda self, key, _: self.copies.get(key))


def each_asks_the_source(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: no get joins a running load."""
    load = Loads._load

    def load_anew(self: Loads, key: str, *, brief: bool) -> Load:
        self._running.pop(key, None)
        return load(self, key, brief=brief)

    monkeypatch.setattr(Loads, "_load", load_anew)


def deadlines_pass_unseen(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a get waits for a load as long as that takes."""

    async def wait(self: Requests, key: str, future: Awaitable[Any], deadline: float) -> Any:
        return await future

    monkeypatch.setattr(Requests, "in_time", wait)


def nobody_goes_on_for_the_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: the invalidations of a departed node are not relayed."""
    monkeypatch.setattr(Propagation, "_take_over", lambda *_: None)


def nobody_tells_for_another(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: invalidations are not relayed to a node that their origin cannot reach."""

    async def told(*_: object) -> bool:
        return False

    monkeypatch.setattr(Propagation, "_deliver_through_another", told)


def the_last_heard_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: the most recently received invalidation of a key is remembered, regardless of its origin."""
    note = InvalidationLog._note

    def note_alone(self: InvalidationLog, what: Invalidation, now: float) -> None:
        for each in list(self._makers(what).values()):
            self._drop(each)
        note(self, what, now)

    monkeypatch.setattr(InvalidationLog, "_note", note_alone)


def incarnations_are_those_of_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a node's invalidations carry the incarnation that it had before it joined."""
    monkeypatch.setattr(InvalidationLog, "incarnation", property(lambda self: self._first, begin_with), raising=False)


def begin_with(log: Any, incarnation: int) -> None:
    """Keep the first."""
    log._first = getattr(log, "_first", incarnation)


def the_new_are_told_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a new node does not learn of earlier invalidations."""

    async def learn_nothing(*_: object, **__: object) -> None:
        return

    monkeypatch.setattr(Propagation, "_catch_up", learn_nothing)
    nobody_tells_the_new(monkeypatch)


def nobody_tells_the_new(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a new node receives only the invalidations that it asks for."""

    async def tell_nothing(*_: object) -> None:
        return

    monkeypatch.setattr(Propagation, "_send_own", tell_nothing)


def all_is_kept_outside_the_ring(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a node that was out of the ring returns with its values and receives no invalidations."""
    monkeypatch.setattr(CacheStore, "forget_all", lambda *_: None)
    the_new_are_told_nothing(monkeypatch)


def what_is_forgotten_is_not_told(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a node that missed more than the log holds receives only what the log holds."""
    after = InvalidationLog.after

    def after_all(self: InvalidationLog, seq: int, *, own: bool = False) -> tuple[list[Invalidation], int]:
        return after(self, max(seq, self._own_forgotten if own else self._forgotten), own=own)

    monkeypatch.setattr(InvalidationLog, "after", after_all)


def the_silent_are_asked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: an unresponsive node is asked again, for the values that it held before."""
    monkeypatch.setattr(Requests, "is_silent", lambda *_: False)


def a_crowd_tells_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: batched requests carry no invalidations."""
    monkeypatch.setattr(Requests, "_has_invalidations_for", lambda *_: False)


def silence_is_borne(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: an owner is waited for until the deadline."""
    monkeypatch.setattr(Requests, "_timeout", property(lambda _: 60.0, lambda *_: None), raising=False)


def a_question_is_passed_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a node that is asked for a key that it does not own forwards the request to the owner."""
    ask = CacheGroup._ask_former

    async def ask_owner(self: CacheGroup, key: str) -> CacheEntry | None:
        if self.is_owner(key):
            return await ask(self, key)
        return (await self._miss(key, self._time() + 5.0)).entry

    monkeypatch.setattr(CacheGroup, "_ask_former", ask_owner)


def repeated_requests_join_the_newest_load(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a node that waits for a slow load has to wait for a new one after each invalidation."""
    call_back = Loads.call_back
    monkeypatch.setattr(
        Loads, "call_back", lambda self, key, callback, _, *, brief: call_back(self, key, callback, 0, brief=brief)
    )


def the_handover_sends_no_invalidations(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a new owner fetches values without sending the invalidations that the leaving node may have missed."""
    monkeypatch.setattr(Handover, "_next_request", lambda _self, _giver, keys: (keys, []))


def values_never_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: an owner serves a value after its time to live."""
    monkeypatch.setattr(CacheStore, "find", lambda self, key, _: self.own.get(key))


def every_node_loads_for_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: no node asks the owner of a key."""
    monkeypatch.setattr(CacheGroup, "_pick", lambda *_: None)


BY_CHANCE: list[tuple[Plant, str, int]] = [
    (nothing_is_stale, "old: ", 5),
    (overtaken_loads_are_joined, "old: ", 3),
    (reached_before_it_knows, "old: ", 3),
    (questions_tell_nothing, "old: ", 160),
    (copies_outlive_invalidations, "old: ", 5),
    (copies_live_for_ever, "a copy that is too old", 5),
    (each_asks_the_source, "loaded twice simultaneously", 5),
    (deadlines_pass_unseen, "too late", 5),
    (repeated_requests_join_the_newest_load, "not answered", 20),
    (the_handover_sends_no_invalidations, "old: ", 794),
    (values_never_expire, "expired: ", 0),
    (every_node_loads_for_itself, "at rest new/0 was loaded", 5),
]
"""Each fault, the violation that it causes, and a seed that is likely to find it."""

OLD, SLOW = " gives v", "it took"
BY_HAND: list[tuple[Plant, Scene, str]] = [
    (the_silent_are_asked_again, scenes.an_owner_that_stands_still, SLOW),
    (the_silent_are_asked_again, scenes.a_crowd_before_a_silent_owner, SLOW),
    (a_crowd_tells_nothing, scenes.a_crowd_and_an_invalidation, OLD),
    (silence_is_borne, scenes.an_owner_that_stands_still, SLOW),
    (a_question_is_passed_on, scenes.owners_in_a_circle, "before the deadline"),
    (questions_tell_nothing, scenes.one_who_knows_asks_one_who_does_not, OLD),
    (the_last_heard_counts, scenes.two_invalidations_cross, OLD),
    (told_once, scenes.two_ways_that_are_cut, OLD),
    (nobody_tells_for_another, scenes.a_way_that_is_cut_for_long, OLD),
    (nobody_goes_on_for_the_gone, scenes.an_invalidator_that_dies, OLD),
    (nobody_goes_on_for_the_gone, scenes.an_invalidator_that_begins_anew, OLD),
    (incarnations_are_those_of_the_start, scenes.an_invalidator_whose_clock_is_behind, OLD),
    (the_new_are_told_nothing, scenes.a_new_life_takes_what_is_old, OLD),
    (nobody_tells_the_new, scenes.one_that_began_beyond_a_cut, OLD),
    (all_is_kept_outside_the_ring, scenes.one_who_was_out_of_the_ring, OLD),
    (all_is_kept_outside_the_ring, scenes.one_who_was_removed, OLD),
    (what_is_forgotten_is_not_told, scenes.more_than_anybody_remembers, OLD),
    (nothing_is_stale, scenes.a_load_that_is_overtaken, OLD),
    (overtaken_loads_are_joined, scenes.a_load_that_is_overtaken, OLD),
    (overtaken_questions_are_joined, scenes.a_load_that_is_overtaken, OLD),
    (each_asks_the_source, scenes.cold_keys, "was loaded"),
]


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "sentence", "likely"),
    [*BY_CHANCE[:2], *(long(*case) for case in BY_CHANCE[2:])],
    ids=[plant.__name__ for plant, *_ in BY_CHANCE],
)
def test_random_runs_find_a_planted_fault(plants: Plants, plant: Plant, sentence: str, likely: int) -> None:
    plant(plants)
    seeds = [likely, *range(SEEDS)]
    plants.find(sentence, lambda seed: broken_promises(simulate(caches_under_faults, seed=seed)), seeds)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "scene", "rule"), BY_HAND, ids=[f"{plant.__name__}-{scene.__name__}" for plant, scene, _ in BY_HAND]
)
def test_a_scripted_scenario_finds_a_planted_fault(plants: Plants, plant: Plant, scene: Scene, rule: str) -> None:
    plant(plants)
    seeds = range(8)  # some faults need links to reopen in a certain order
    plants.find(rule, lambda seed: simulate(scene, seed=seed), seeds)


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants: Plants) -> None:
    async def time_out(group: CacheGroup, key: str, deadline: float) -> None:
        await asyncio.sleep(deadline - group._time())
        raise CallTimeout("no value before the deadline")

    plants.setattr(CacheGroup, "_obtain", time_out)
    plants.find("at rest", lambda seed: broken_promises(simulate(caches_under_faults, seed=seed)), [0])
