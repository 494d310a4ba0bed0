"""A state directory restores the finished jobs and the tokens that the machine's file of locks has lost."""

import asyncio
import logging
import random
import shutil
from collections import Counter
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path

import pytest

from clusterkit.runtime import Threads
from clusterkit.services.locks import finished_file, machine_history
from clusterkit.services.locks.history import remember
from clusterkit.services.locks.machine_history import MachineRegisters
from clusterkit.services.locks.record import LockRecord, LockRequest

SAMPLES = Path(__file__).parent / "samples"
MAIL = "lock/shop/mail"


class MemoryStore(dict):
    async def get(self, key):
        return super().get(key)

    async def put(self, key, value):
        self[key] = value


async def open_file(folder, storage="", store=None):
    if isinstance(storage, Path):
        storage.mkdir(exist_ok=True)
    store = MemoryStore() if store is None else store
    return await MachineRegisters.open(Threads(1, "test"), folder, storage=storage, store=lambda _: store)


async def record_of(registers, key=MAIL):
    return LockRecord.unpack((await registers.read(key)).value)


async def reset(registers, key=MAIL):
    seen = await registers.read(key)
    await registers.change(key, seen, replace(LockRecord.unpack(seen.value), done=None).pack(), durable=True)


async def take_token(registers, key):
    seen = await registers.read(key)
    await registers.change(key, seen, seen.value, durable=False)
    return LockRecord.unpack(seen.value).next_token(seen.version)


async def play(seed, folder):
    """Let a site and a script use jobs and locks while the site restarts and loses its file, and list the violations.

    The site's directory knows what the site has done or seen, and everything as of its last start or normal stop.
    """
    chance, keys, violations = random.Random(seed), [f"lock/shop/{name}" for name in "abc"], []
    done, known, tokens, container = set(), set(), Counter(), 0
    for life in range(8):
        site = await open_file(folder / f"container-{container}", folder / "state")
        script = await open_file(folder / f"container-{container}")
        await site.read("lock/shop/")
        known = set(done)
        for step in range(chance.randint(1, 8)):
            key, registers = chance.choice(keys), chance.choice([site, script])
            if ((await record_of(registers, key)).done is not None) != (key in done):
                violations.append(f"{key} is {'forgotten' if key in done else 'done again'} in life {life}")
            match chance.choice(["finish", "reset", "lock", "import"]):
                case "finish":
                    await remember(registers, key, done=life + step / 10)
                    done.add(key)
                case "reset":
                    await reset(registers, key)
                    done.discard(key)
                case "import":
                    registers, tokens[key] = site, tokens[key] + 5_000_000
                    await remember(site, key, token=tokens[key])
                case "lock":
                    if (token := await take_token(registers, key)) <= tokens[key]:
                        violations.append(f"the token of {key} went back in life {life}")
                    tokens[key] = token
            if registers is site:
                known = (known - {key}) | (done & {key})
        if chance.random() < 0.5:  # killed
            site._copied.clear()
        else:
            known = set(done)
        await site.aclose()
        await script.aclose()
        if chance.random() < 0.6:
            done, container = known, container + 1
    return violations


def faults_of(seed, folder):
    (folder / str(seed)).mkdir()
    return asyncio.run(play(seed, folder / str(seed)))


@pytest.mark.law
@pytest.mark.parametrize("seed", range(4))
def test_finished_jobs_and_tokens_last_as_long_as_the_state_directory(seed, tmp_path):
    assert faults_of(seed, tmp_path) == []


@pytest.mark.parametrize(
    ("method", "rule"), [("_changed", "forgotten"), ("_raise_versions", "went back"), ("_read_lock", "done again")]
)
def test_the_law_finds_a_planted_fault(plants, tmp_path, method, rule):
    def leave_the_copy_alone(self, key):
        if key.endswith("/"):
            self._update_copy(key)
        return self._read(key), False

    plants.setattr(MachineRegisters, method, leave_the_copy_alone if method == "_read_lock" else lambda *_: None)
    if method == "_read_lock":
        plants.setattr(finished_file, "_RANGE", finished_file._RANGE + " LIMIT 0")  # so no row is ever deleted
    plants.find(rule, lambda seed: faults_of(seed, tmp_path), range(30))


def test_the_law_fails_if_nothing_gets_done(plants, tmp_path):
    plants.setattr(MachineRegisters, "_restore", lambda *_: None)
    plants.find("forgotten", lambda seed: faults_of(seed, tmp_path), range(30))


@pytest.mark.stored
async def test_the_sample_of_a_copy_is_restored(tmp_path):
    (tmp_path / "state").mkdir()
    shutil.copy(SAMPLES / "locks-finished-1.sqlite", tmp_path / "state" / finished_file.FILE)
    async with aclosing(await open_file(tmp_path / "new", tmp_path / "state")) as registers:
        assert (await record_of(registers)).done == 1_800_000_000.5
        assert await take_token(registers, "lock/shop/report") > 9_000


@pytest.mark.stored
async def test_the_sample_with_marks_of_memory_and_of_a_move_is_read(tmp_path):
    (tmp_path / "locks").mkdir(mode=0o700)
    shutil.copy(SAMPLES / "locks-marks.sqlite", tmp_path / "locks" / "locks.sqlite")
    async with aclosing(await open_file(tmp_path / "locks", store=MemoryStore({"lock/shop/kept": True}))) as registers:
        assert await registers.hand_over("shop", "sqlite-other", may_begin=True) == (0, {})
        _, handed = await registers.hand_over("shop", "sqlite-5a", may_begin=False)
        assert {key: LockRecord.unpack(seen.value).done for key, seen in handed.items()} == {MAIL: 1.5}
        times = [(await record_of(registers, f"lock/shop/{name}")).done for name in ("mail", "kept", "gone")]
        assert times == [1.5, 2.5, None]


async def test_a_mark_of_memory_does_not_apply_to_a_later_record(tmp_path):
    async with aclosing(await open_file(tmp_path, "memory")) as registers:
        await remember(registers, MAIL, done=1.5)
    async with aclosing(await open_file(tmp_path, tmp_path / "state")) as registers:
        assert (await record_of(registers)).done is None
        await remember(registers, MAIL, done=2.5)
        assert (await record_of(registers)).done == 2.5


async def test_an_old_directory_does_not_bring_back_a_job_that_was_reset(tmp_path):
    async with aclosing(await open_file(tmp_path / "locks", tmp_path / "state")) as registers:
        await remember(registers, MAIL, done=1.5)
    shutil.copytree(tmp_path / "state", tmp_path / "old")
    for folder in ("locks", "new"):
        async with aclosing(await open_file(tmp_path / folder, tmp_path / "state")) as registers:
            await remember(registers, MAIL, done=1.5)
            await reset(registers)
        shutil.copytree(tmp_path / "old", tmp_path / f"old in {folder}")
        async with aclosing(await open_file(tmp_path / folder, tmp_path / f"old in {folder}")) as registers:
            assert (await record_of(registers)).done is None


async def test_a_restored_job_keeps_the_requests_of_the_new_file(tmp_path):
    async with aclosing(await open_file(tmp_path / "lost", tmp_path / "state")) as registers:
        await take_token(registers, MAIL)
        await remember(registers, MAIL, done=1.5)
    held = LockRecord().join(LockRequest(1, "script/5f", 1, 0.0), 1)
    async with aclosing(await open_file(tmp_path / "new")) as script:
        await script.change(MAIL, await script.read(MAIL), held.pack(), durable=False)
        async with aclosing(await open_file(tmp_path / "new", tmp_path / "state")) as registers:
            assert await record_of(registers) == replace(held, done=1.5)


async def test_the_copy_has_only_the_jobs_of_its_own_ring(tmp_path):
    async with aclosing(await open_file(tmp_path / "locks")) as other:
        for ring in ("shop", "shop-2", "blog"):
            await remember(other, f"lock/{ring}/mail", done=1.5)
    async with aclosing(await open_file(tmp_path / "locks", tmp_path / "state")) as registers:
        await registers.read("lock/shop/")
        assert [key for key, *_ in registers._copy.rows()] == [MAIL]


async def test_a_restart_neither_parses_nor_rewrites_the_jobs_that_its_copy_has(tmp_path, monkeypatch):
    keys = [f"lock/shop/welcome:{number}" for number in range(2_500)]
    async with aclosing(await open_file(tmp_path / "locks")) as script:
        for key in keys:
            await script.change(key, await script.read(key), LockRecord(done=1.5).pack(), durable=False)
    for folder in ("locks", "new"):
        async with aclosing(await open_file(tmp_path / folder, tmp_path / "state")) as site:
            await site.read("lock/shop/")
            assert await site.keys("lock/", len(keys)) == sorted(keys)

    work = []
    monkeypatch.setattr(LockRecord, "unpack", work.append)
    monkeypatch.setattr(machine_history, "transaction", work.append)
    async with aclosing(await open_file(tmp_path / "new", tmp_path / "state")) as site:
        await site.read("lock/shop/")
    assert work == []


async def test_locks_work_with_a_damaged_copy_which_is_reported_and_kept(tmp_path, caplog):
    (tmp_path / "state").mkdir()
    (copy := tmp_path / "state" / finished_file.FILE).write_bytes(b"damaged" * 1_000)
    async with aclosing(await open_file(tmp_path / "locks", tmp_path / "state")) as registers:
        await remember(registers, MAIL, done=1.5)
        assert (await record_of(registers)).done == 1.5
    assert [record.levelno for record in caplog.records] == [logging.WARNING]
    assert str(copy) in caplog.text
    assert copy.read_bytes() == b"damaged" * 1_000
