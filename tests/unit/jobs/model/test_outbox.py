"""The rows of an outbox and their placeholders. The samples are as release 0.4.0 stores them."""

import pytest

from clusterkit.jobs.model.outbox import Placeholder, Row, hold, new_row, placeholder_in, time_of
from clusterkit.jobs.model.records import WAITING, JobRecord, job_in
from clusterkit.jobs.model.transitions import ttl_of
from clusterkit.jobs.model.uniqueness import confirm, propose

ROW_ID = "0663b9e9a4b89000010203040506070809"
ROW_RECORD = bytes.fromhex(
    "dc001901ac73686970092b756e69717565a777616974696e67c4029107c40a81a765787072657373c303cb41daccbba8100000cb000000"
    "0000000000a000cb0000000000000000cb0000000000000000cb404e0000000000000000a0a0cb0000000000000000cb00000000000000"
    "00cb0000000000000000cb0000000000000000a0a0a0c438c17b2268656164657273223a7b2275736572223a22616461227d2c22756e69"
    "717565223a2237222c227265706c61636573223a747275657d"
)
HELD_RECORD = bytes.fromhex(
    "dc001901ac73686970092b756e69717565a974656e746174697665c4029107c40a81a765787072657373c303cb41daccbba8100000cb00"
    "00000000000000a000cb0000000000000000cb0000000000000000cb404e0000000000000000a0d9496f7574626f782030363633623965"
    "396134623839303030303130323033303430353036303730383039203031323334353637383961626364656620646a616e676f3a646566"
    "61756c74cb0000000000000000cb0000000000000000cb0000000000000000cb0000000000000000a0a0a0c428c17b2268656164657273"
    "223a7b2275736572223a22616461227d2c22756e69717565223a2237227d"
)
JOB = JobRecord("ship", WAITING, b"\x91\x07", b"\x81\xa7express\xc3", 3, 1798500000.25, 0.0, keep=60.0)._replace(
    headers={"user": "ada"}, unique="7", replaces=True, needs="+unique"
)
PLACEHOLDER = Placeholder(ROW_ID, "0123456789abcdef", "django:default")


@pytest.mark.stored
def test_a_stored_row_and_a_stored_placeholder_are_read():
    assert job_in(ROW_RECORD) == JOB
    assert time_of(ROW_ID) == JOB.enqueued
    assert job_in(HELD_RECORD) == hold(JOB, PLACEHOLDER)
    assert placeholder_in(job_in(HELD_RECORD)) == PLACEHOLDER


def test_a_new_row_has_its_job_and_no_mark():
    row = new_row("ship-7", JOB, bytes(range(10)))
    assert row == Row(ROW_ID, "ship-7", row.record, "")
    assert job_in(row.record) == JOB


def test_ids_are_in_the_order_of_time():
    times = [1.0, 15.5, 16.0, JOB.enqueued, JOB.enqueued + 1e-5]
    ids = [new_row("a", JOB._replace(enqueued=time), bytes([9 - n])).id for n, time in enumerate(times)]
    assert ids == sorted(ids)
    assert time_of("written by hand") == 0.0


def test_only_a_placeholder_is_taken_for_one_and_it_does_not_expire():
    spaced = PLACEHOLDER._replace(outbox="django:old shop")
    held, tentative = hold(JOB, spaced), propose(JOB, "token")
    assert placeholder_in(held) == spaced
    assert ttl_of(held) is None
    assert ttl_of(tentative) is not None
    others = JOB, tentative, confirm(held), held._replace(state="running")
    assert [placeholder_in(other) for other in others] == [None] * 4
