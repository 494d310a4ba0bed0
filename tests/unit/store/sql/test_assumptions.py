"""A plan that is made without reading is either refused by its guards, or equal to the plan made from the real rows."""

import random

import pytest

from clusterkit.services.store.protocol.operations import KeyOperation
from clusterkit.services.store.sql import assumptions
from clusterkit.services.store.sql.assumptions import KEEP, Assumptions
from clusterkit.services.store.sql.plan import (
    ANY_VERSION,
    CHANGE_REGISTER,
    REGISTER,
    Plan,
    Row,
    RowChange,
    Snapshot,
    keys_to_read,
    register_state,
)

NOW = 100.0


def operation(chance, rows, request):
    if chance.random() < 0.25:
        key = REGISTER + chance.choice("ab")
        value = rows[key].value if key in rows else bytes(8)
        state = register_state(int.from_bytes(value[:8]) - (chance.random() < 0.1), value[8:] or None)
        return KeyOperation(CHANGE_REGISTER, 0, key, chance.choice([None, b"held"]), None, state, request)
    key, kind = chance.choice("abc"), chance.choice(["put", "put", "delete"])
    version = chance.choice([None, "", "ff", *[rows[key].version.hex() if key in rows else ""] * 4])
    ttl = chance.choice([None, 5.0, -1]) if kind == "put" else None
    fence = ("\0s\0lock", int.from_bytes(request) // 400 + chance.randrange(2)) if chance.random() < 0.2 else None
    return KeyOperation(kind, 0, key, request, ttl, version, request, fence)


def as_committed(plan, rows):
    """Do what the server does: return the changes, or None if it refuses them."""
    for key, version in plan.guards.items():
        row = rows.get(key.decode())
        if (row is None) != (version is None) or (row and version not in (ANY_VERSION, row.version)):
            return None
        if row and row.expires is not None and row.expires <= NOW:
            return None
    return [
        change._replace(expires=rows[change.key.decode()].expires if ttl == KEEP else ttl and NOW + ttl)
        for change in plan.changes
        for ttl in [change.expires]
    ]


@pytest.mark.parametrize("seed", range(3))
def test_an_assumed_plan_that_commits_is_the_real_plan(seed):
    chance, rows, nodes, shortcuts = random.Random(seed), {}, [Assumptions(), Assumptions()], 0
    for step in range(1_000):
        node = chance.choice(nodes)
        batch = [operation(chance, rows, (4 * step + n + 1).to_bytes(4)) for n in range(chance.randint(1, 3))]
        real = Plan(batch, Snapshot(rows, (), NOW))
        if (assumed := node.plan(batch)) is not None and (changes := as_committed(assumed, rows)) is not None:
            assert (assumed.outcomes, changes) == (real.outcomes, real.changes)
            shortcuts += 1
        else:
            node.note_read(keys_to_read(batch), rows)
        node.note_written(real.changes)
        for key, value, request, expires, _ in real.changes:
            rows.pop(key.decode(), None)
            if value is not None:
                has_expired = expires is not None and chance.random() < 0.2
                rows[key.decode()] = Row(value, request, NOW - 1 if has_expired else expires)
    assert shortcuts > 200


@pytest.mark.parametrize("version", ["not hexadecimal", "abc", " "])
def test_a_version_that_no_row_can_have_gets_no_plan(version):
    put = KeyOperation("put", 0, "key", b"x", version="61", request=b"b")
    assert Assumptions().plan([put]) is not None
    assert Assumptions().plan([put._replace(version=version)]) is None


def test_the_row_that_was_seen_longest_ago_is_forgotten_first(monkeypatch):
    monkeypatch.setattr(assumptions, "_MAX_ROWS", 2)
    node, row = Assumptions(), Row((1).to_bytes(8) + b"held", b"version", None)
    for name in "abac":
        node.note_read([REGISTER + name], {REGISTER + name: row})
    state = register_state(1, b"held")
    changes = [KeyOperation(CHANGE_REGISTER, 0, REGISTER + name, None, None, state, b"id") for name in "abc"]
    assert [node.plan([change]) is not None for change in changes] == [True, False, True]


@pytest.mark.parametrize(("kind", "ttl"), [("get", None), ("fence", None), ("put", -1)])
def test_an_operation_that_needs_the_real_row_gets_no_plan(kind, ttl):
    operation = KeyOperation(kind, 0, "key", b"x", ttl, request=b"b", fence=("\0s\0lock", 1))
    assert Assumptions().plan([operation]) is None


def test_a_fenced_write_expects_the_mark_that_was_seen_last():
    node, mark = Assumptions(), "\0s\0lock"
    node.note_read([mark], {mark: Row(b"5", b"version", None)})
    put = KeyOperation("put", 0, "key", b"x", request=b"b", fence=(mark, 5))
    assert node.plan([put]).guards == {mark.encode(): b"version"}
    assert node.plan([put._replace(fence=(mark, 4))]) is None
    node.note_written([RowChange(mark.encode(), None, b"removed")])
    assert node.plan([put]).guards == {mark.encode(): None}


@pytest.mark.parametrize(("excess", "is_remembered"), [(0, True), (1, False)])
def test_a_large_register_is_not_remembered(excess, is_remembered):
    node, key, value = Assumptions(), REGISTER + "a", bytes(assumptions._MAX_SIZE - 8 + excess)
    node.note_read([key], {key: Row((1).to_bytes(8) + value, b"version", None)})
    change = KeyOperation(CHANGE_REGISTER, 0, key, None, None, register_state(1, value), b"id")
    assert (node.plan([change]) is not None) == is_remembered
