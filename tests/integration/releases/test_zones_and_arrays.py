"""The stored forms of zones and arrays, and what the previous release reads in them."""

import json
from datetime import UTC, datetime, time
from typing import Any

import msgpack
import numpy as np
import pytest

from clusterkit.core.values.canonical import canonical
from clusterkit.core.values.payload import decode, encode
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.jobs.running.step_results import Expected, pack_by_class, pack_value
from clusterkit.jobs.storage.inbox import JobInbox
from tests.integration.support.store_members import run_release, unpack_previous
from tests.unit.values.moment_samples import MOMENTS, REPEATED, TIMES, Booking, codec, exactly, places

READER = """
import json, sys
from datetime import UTC, datetime, time
from pathlib import Path
from typing import Any
import msgpack, numpy
from clusterkit.jobs.running.step_results import Expected, unpack_by_class
from clusterkit.values.canonical import canonical
from clusterkit.values.payload import decode, encode
from clusterkit.values.signatures import UNTYPED
from tests.unit.values.moment_samples import MOMENTS, REPEATED, TIMES, codec, places

given = json.loads(Path(sys.argv[1]).read_text())
forms = iter(given["places"])
for moment in MOMENTS:
    for annotation, value, find in places(moment):
        packed, digest = next(forms)
        read = find(decode(bytes.fromhex(packed), "value", codec(annotation)))
        assert read.astimezone(UTC) == moment.astimezone(UTC) if moment.tzinfo else read == moment, (annotation, read)
        assert digest == canonical(msgpack.unpackb(encode(value, "value", codec(annotation)))), (annotation, moment)
assert [decode(bytes.fromhex(packed), "value", codec(time)) for packed in given["times"]] == TIMES

instant = REPEATED.astimezone(UTC)
booking, step, sent, replayed, array = (bytes.fromhex(given[name]) for name in ("booking", "step", "sent", "wait", "array"))
assert decode(booking, "value", UNTYPED.result) == {"at": instant, "note": None}
assert unpack_by_class("=datetime:datetime", step) == instant
assert Expected(Any).unpack(sent) == Expected(dict).unpack(sent) == {"at": instant}
assert Expected(dict[str, datetime]).unpack(replayed) == {"at": instant}
assert decode(array, "value", UNTYPED.result) == decode(array, "value", codec(numpy.ndarray)).tolist() == [0, 1]
"""


class OneValue:
    def __init__(self, value=None):
        self.value = value

    async def get(self, _key):
        return self.value

    async def put(self, _key, value, **_):
        self.value = value


async def test_the_previous_release_reads_the_same_instants_and_computes_the_same_digests(tmp_path):
    forms = [encode(value, "value", codec(hint)) for moment in MOMENTS for hint, value, _ in places(moment)]
    inbox = JobInbox(OneValue(), "generation")
    await inbox.append("name", pack_value({"at": REPEATED}), None, 1)
    sent = await inbox.read("address")
    given = {
        "places": [(packed.hex(), canonical(msgpack.unpackb(packed))) for packed in forms],
        "times": [encode(moment, "value", codec(time)).hex() for moment in TIMES],
        "booking": encode(Booking(REPEATED), "value", codec(Booking)).hex(),
        "step": pack_by_class(REPEATED)[1].hex(),
        "sent": sent.value.hex(),
        "wait": Expected(dict[str, datetime]).converted(sent)[0].hex(),
        "array": encode(np.arange(2)).hex(),
    }
    (file := tmp_path / "values.json").write_text(json.dumps(given))

    await run_release(unpack_previous(tmp_path), "-c", READER, str(file))


def tagged(*content):
    return msgpack.packb(msgpack.ExtType(2, msgpack.packb(content)))


INSTANT = msgpack.Timestamp(1_792_891_800)
IN_BERLIN = tagged("datetime", "2026-10-25T02:30:00+01:00", ["1,Europe/Berlin"])


@pytest.mark.stored
@pytest.mark.parametrize(
    ("stored", "value"),
    [
        (IN_BERLIN, REPEATED),
        (tagged("datetime", "2026-10-25T02:30:00", ["1,"]), REPEATED.replace(tzinfo=None)),
        (tagged("time", "08:00:00+01:00", ["0,=CET"]), TIMES[1]),
    ],
)
def test_a_stored_zone_is_read(stored, value):
    assert exactly(decode(stored, "value", codec(type(value)))) == exactly(value)
    assert encode(value, "value", codec(type(value))) == stored


@pytest.mark.stored
def test_the_stored_zone_of_a_field_is_read():
    stored = tagged(f"{Booking.__module__}.Booking", {"at": INSTANT, "note": None}, ["@at:3600,1,Europe/Berlin"])
    assert exactly(decode(stored, "value", codec(Booking)).at) == exactly(REPEATED)
    assert encode(Booking(REPEATED), "value", codec(Booking)) == stored


@pytest.mark.stored
async def test_the_stored_zone_of_a_value_that_was_sent_to_a_job_is_read():
    sent = await JobInbox(OneValue([1, "name", "id", 7.0, msgpack.packb(INSTANT), False, IN_BERLIN]), "").read(
        "address"
    )
    for hint, moment in ((datetime, REPEATED), (Any, REPEATED.astimezone(UTC))):
        assert exactly(Expected(hint).unpack(Expected(hint).converted(sent)[0])) == exactly(moment)


@pytest.mark.stored
@pytest.mark.parametrize(("shape", "mark", "value"), [([1], "ndarray", np.int8([7])), ([], "generic", np.int8(7))])
def test_a_stored_array_without_an_annotation_is_read(shape, mark, value):
    stored = tagged("array", ["|i1", shape, b"\x07"], [mark])
    assert (repr(decode(stored, "value", UNTYPED.result)), encode(value)) == (repr(value), stored)
