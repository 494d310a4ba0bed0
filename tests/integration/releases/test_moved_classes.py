"""Objects of our own classes pass to the previous release and back, although their modules have moved."""

import json

import pytest

from tests.integration.support.store_members import ROOT, run_release, unpack_previous

pytestmark = [pytest.mark.slow, pytest.mark.essential, pytest.mark.stored]

PROGRAM = """
import json, sys
from pathlib import Path
from clusterkit import Item, NodeId
from clusterkit.contrib.django import values
from clusterkit.jobs.running.step_results import pack_by_class, unpack_by_class

node, file = NodeId.parse("a@host:7022"), Path(sys.argv[1])
cached = {"owner": node, "item": Item(3, "7")}
if file.exists():
    in_cache, annotation, in_step = json.loads(file.read_text())
    assert values.unpack(bytes.fromhex(in_cache)) == cached
    assert unpack_by_class(annotation, bytes.fromhex(in_step)) == node
annotation, in_step = pack_by_class(node)
file.write_text(json.dumps([values.pack(cached, None).hex(), annotation, in_step.hex()]))
"""


async def test_a_cached_value_and_the_result_of_a_step_are_read_by_the_other_release(tmp_path):
    previous, file = unpack_previous(tmp_path / "previous"), tmp_path / "values.json"
    for release in (previous, ROOT, previous):
        await run_release(release, "-c", PROGRAM, file)
        assert json.loads(file.read_text())[1] == "=clusterkit.core.identity:NodeId"
