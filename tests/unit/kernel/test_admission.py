"""The rules by which a full mailbox admits a message."""

import random

import pytest

from clusterkit.core.kernel.admission import (
    OUTBOX,
    Admission,
    Load,
    Policy,
    Rule,
    may_queue_offline,
    rule_for,
    takes_anyway,
)

FULL, ROOMY, BEYOND_BYTES = Load(5, -1), Load(-1, -1), Load(-1, 0)


@pytest.mark.parametrize(
    ("is_local", "has_returned", "rejecting", "blocking"),
    [
        (False, True, Rule.EXCEED, Rule.EXCEED),
        (False, False, Rule.REFUSE, Rule.EXCEED_SHARED),
        (True, True, Rule.EXCEED, Rule.WAIT),
        (True, False, Rule.LET_RUN, Rule.WAIT),
    ],
)
def test_the_rule_for_each_message(is_local, has_returned, rejecting, blocking):
    rules = [rule_for(policy, is_local=is_local, has_returned=has_returned) for policy in Policy]
    assert rules == [rejecting, blocking, Rule.REFUSE]


def test_calls_share_one_outbox():
    assert takes_anyway(Load(OUTBOX.messages - 1, OUTBOX.size - 1))
    assert not takes_anyway(Load(OUTBOX.messages, 0))
    assert not takes_anyway(Load(0, OUTBOX.size))


@pytest.mark.parametrize("policy", [Policy.REJECTING, Policy.BLOCKING])
def test_each_node_adds_to_the_allowance_of_casts(policy):
    rules, small, large = Admission(policy), Load(1, 1), Load(2 * OUTBOX.messages, 2 * OUTBOX.size)
    assert rules.takes_cast("a", Load(4 * OUTBOX.messages - 1, 4 * OUTBOX.size - 1), small)
    assert not rules.takes_cast("a", Load(0, 4 * OUTBOX.size), small)
    assert rules.takes_cast("a", Load(4 * OUTBOX.messages, 0), small) == (policy is Policy.REJECTING)
    assert rules.takes_cast("a", Load(4 * OUTBOX.messages, 4 * OUTBOX.size), large)
    assert rules.takes_cast("b", Load(4 * OUTBOX.messages, 4 * OUTBOX.size), small)


@pytest.mark.parametrize(("is_down", "outbox"), [(False, Load(10, 100)), (True, Load(5, 50))])
def test_a_disconnected_sender_gets_one_outbox_ahead_or_two_of_a_node_that_is_down(is_down, outbox):
    confirmed = Load(7, 70)
    assert may_queue_offline(Load(17, 170), confirmed, outbox, is_down=is_down)
    assert not may_queue_offline(Load(18, 170), confirmed, outbox, is_down=is_down)
    assert not may_queue_offline(Load(17, 171), confirmed, outbox, is_down=is_down)


def test_a_large_message_uses_one_step():
    assert Admission(Policy.REJECTING).takes_large("a")
    rules = Admission(Policy.BLOCKING)
    assert [rules.takes_large(node) for node in "aab"] == [False] * 3
    [step] = rules.next_steps(FULL, is_empty=False)
    step()
    assert [rules.takes_large(node) for node in "baa"] == [False, True, False]


@pytest.mark.parametrize(("excess", "expected"), [(FULL, "abc"), (ROOMY, "abcabc"), (BEYOND_BYTES, "")])
def test_senders_take_turns_at_the_pace_of_the_mailbox(excess, expected):
    rules, taken = Admission(Policy.BLOCKING), ""
    for name in "abca":
        rules.add_step(name, name)
    for _ in range(6):
        for name in rules.next_steps(excess, is_empty=False):
            taken += name
            rules.add_step(name, name)
    assert taken == expected
    assert sorted(rules.next_steps(excess, is_empty=True)) == list("abc")
    assert rules.next_steps(ROOMY, is_empty=False) == []


@pytest.mark.parametrize("seed", range(20))
def test_an_excess_drains_although_senders_keep_asking(seed):
    rng, rules = random.Random(seed), Admission(Policy.BLOCKING)
    excess = first = rng.randrange(1, 200)
    for _ in range(2 * first + 1):
        rules.add_step(rng.randrange(5), None)
        excess += len(rules.next_steps(Load(excess - 1, -1), is_empty=False)) - 1
    assert excess <= 0
