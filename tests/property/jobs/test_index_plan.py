"""Whatever happens between its steps, the index ends up as one that is made from the records in one go."""

import random
from collections import Counter

import pytest
from msgpack import packb

from clusterkit.jobs.model.backlog import lane_of, offer_of, place_of
from clusterkit.jobs.model.index_plan import Changes, Summary, offer_in, plan_scan, plan_step, ready_since, row_of
from clusterkit.jobs.model.records import JobRecord, dump, job_in
from clusterkit.services.store.sql.mark import Mark

LIMIT = 3


def some_record(chance, wall):
    choice = chance.choice
    return JobRecord(
        choice("fg"),
        choice(["waiting", "waiting", "running", "done"]),
        priority=choice([0, 0, 5]),
        enqueued=wall - choice([0.5, 7.0]),
        due=choice([0.0, wall - 0.25, wall + 1, wall + 9]),
        losses=choice([0, 0, 2]),
        avoid=choice(["", "", "v1"]),
        key=choice(["", "k"]),
        generation=choice(["", "g"]),
        kept_place=choice([0.0, wall - 20]),
    )


class World:
    """A store with a change log that may be trimmed, and its index."""

    def __init__(self, seed):
        self.chance, self.wall = random.Random(seed), 100.0
        self.store, self.log, self.trimmed = {}, [], 0
        self.rows, self.summary = {}, Summary.load(None)

    def write(self):
        key = f"{self.chance.randrange(25)}/"
        packed = packb(dump(some_record(self.chance, self.wall))) if self.chance.random() < 0.7 else None
        self.log.append((key, written := (str(len(self.log)), packed)))
        self.store[key] = written
        if packed is None:
            del self.store[key]

    def read(self):
        mark, scanned, latest = self.summary.mark, self.summary.scanned, {}
        if mark is None or mark.stamp < self.trimmed:
            mark, scanned = Mark(len(self.log), None), ""
        latest |= (entries := self.log[mark.stamp : mark.stamp + LIMIT])
        mark = Mark(mark.stamp + len(entries), None)
        if has_scanned := scanned is not None:
            indexed = sorted(key.decode() for key in self.rows if key.decode() > scanned)[:LIMIT]
            keys = sorted(key for key in self.store if key > scanned)
            size = self.chance.randint(1, 5)
            page = {key: self.store[key] for key in keys[:size]}
            found, scanned = plan_scan(indexed, LIMIT, page, keys[size - 1] if len(keys) > size else "")
            latest |= found
        jobs = {key: (version, job_in(packed)) for key, (version, packed) in latest.items()}
        return Changes(jobs, mark, scanned, has_scanned, mark.stamp < len(self.log))

    def step(self):
        changes, before = self.read(), dict(self.rows)
        former = [self.rows[key.encode()] for key in changes.jobs if key.encode() in self.rows]
        due = [row for row in self.rows.values() if row.due and row.due <= self.wall][:LIMIT]
        assert self.summary.has_scheduled or not due
        if (plan := plan_step(self.summary, changes, former, due, self.wall)) is None:
            return False
        self.rows |= {row.id: row for row in plan.rows}
        for row_id in plan.removed:
            self.rows.pop(row_id, None)
        woken = [
            row
            for row in self.rows.values()
            if row.state == "waiting" and (old := before.get(row.id)) and old.due and old.version == row.version
        ]
        assert set(woken) <= set(plan.became_due)
        assert (plan.summary.surprises > self.summary.surprises) == bool(plan.became_due or changes.has_scanned)
        assert plan.summary.caught_up_at == (self.summary.caught_up_at if changes.has_more else self.wall)
        self.summary = Summary.load(plan.summary.dump())
        assert self.summary.counts == Counter(row.group for row in self.rows.values())
        return True


@pytest.mark.parametrize("seed", range(20))
def test_the_index_converges_on_the_records(seed):
    world = World(seed)
    for _ in range(15):
        for _ in range(25):
            world.wall += world.chance.choice([0.0, 0.5])
            world.chance.choice([world.write, world.write, world.step])()
            if world.chance.random() < 0.02:
                world.trimmed = len(world.log)
        assert not all(world.step() for _ in range(200))
        expected = [row_of(key, version, job_in(packed), world.wall) for key, (version, packed) in world.store.items()]
        assert sorted(world.rows.values()) == sorted(expected)


def test_an_offer_from_a_row_is_in_the_same_line_and_place_as_its_record():
    chance = random.Random(1)
    for _ in range(200):
        record = some_record(chance, 100.0)._replace(state="waiting")
        row, whole = row_of("a/", "2", record, 200.0), offer_of("a", "2", record)
        assert offer_in(row, whole) is whole
        outline = offer_in(row, whole._replace(version="1"))
        assert (outline.id, outline.version, outline.is_whole) == ("a", "2", False)
        assert lane_of(outline.record) == lane_of(record)
        assert (place_of(outline), outline.record.key) == (place_of(whole), record.key)
        assert ready_since(row) == record.ready_at


def test_a_stored_row_that_was_made_ready_without_its_kept_place_is_ordered_by_its_due_time():
    record = JobRecord("f", enqueued=1.0, due=50.0, kept_place=1.0, generation="g")
    row = row_of("a/", "1", record, 2.0)._replace(state="waiting", due=0.0)
    assert row.ready == ready_since(row) == 50.0


def test_a_summary_of_another_format_starts_a_rebuild():
    assert Summary.load(packb([99, "anything"])) == Summary(Counter(), None)
