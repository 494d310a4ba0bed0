"""Our public classes keep the names, the checksums and the order of fields with which they are stored.

The sample was computed by 0.12.0. It has each class's stored name, the checksum of a list of it, and the fields of its
pickle if that is a list of values. Never regenerate it: add a row to `clusterkit.base.stored_names` instead.
"""

import json
import pickle
from dataclasses import MISSING, fields
from pathlib import Path
from pkgutil import resolve_name
from typing import NamedTuple

import pytest

from clusterkit import FailJob, NodeId, ProcessDied
from clusterkit.base import stored_names
from clusterkit.base.stored_names import STORED_NAMES, as_present
from clusterkit.core.kernel.exceptions import pack_exception, unpack_exception
from clusterkit.core.values.checksums import checksum
from clusterkit.core.values.loaded_classes import class_at, exception_at, home_of
from clusterkit.core.values.payload import decode, encode
from clusterkit.services.keyed.fields.restoring import checksums_of

pytestmark = pytest.mark.stored

SAMPLE = json.loads((Path(__file__).with_name("samples") / "classes_0_12.json").read_text())


class Field(NamedTuple):
    hint: object


def test_each_class_is_stored_under_the_same_name_and_found_by_it():
    for path, (home, _, _) in SAMPLE.items():
        kind = resolve_name(path)
        assert (home_of(kind), class_at(home)) == (home, kind)


def test_the_checksums_of_annotations_with_our_classes_stay_the_same():
    hints = {path: list[resolve_name(path)] for path in SAMPLE}
    expected = {path: number for path, (_, number, _) in SAMPLE.items()}
    assert {path: checksum(hint) for path, hint in hints.items()} == expected

    types, shape = checksums_of({path: Field(hint) for path, hint in hints.items()})
    assert {path: shape.get(path, types[path]) for path in SAMPLE} == expected
    assert (types["clusterkit.NodeId"], types["clusterkit.ProcessDied"]) == (13476622, 295746107)


def test_a_saved_state_records_the_stored_modules_of_its_types():
    types, _ = checksums_of({"owners": Field(list[NodeId])})
    assert [key for key in types if "clusterkit" in key] == ["_module:clusterkit.core.identity"]


def test_a_pickled_list_of_fields_gives_each_value_to_its_field_and_leaves_none_unset():
    for path, (_, _, names) in SAMPLE.items():
        if names:
            kind, state = resolve_name(path), names.split()
            value = object.__new__(kind)
            value.__setstate__(state)
            assert [getattr(value, name) for name in state] == state, f"{path} may only gain fields at its end"
            unset = [field.name for field in fields(kind) if getattr(value, field.name, MISSING) is MISSING]
            assert not unset, f"{path} needs defaults and @with_added_fields"


def test_each_row_leads_to_something_that_exists():
    for row in STORED_NAMES:
        assert resolve_name(row.present)
        assert as_present(row.stored) == row.present


@pytest.mark.parametrize(
    ("error", "home"),
    [
        (FailJob("declined"), "clusterkit.jobs.control:FailJob"),
        (ProcessDied("killed"), "clusterkit.jobs.processes:ProcessDied"),
    ],
)
def test_a_failure_is_packed_and_read_under_its_stored_name(error, home):
    assert decode(pack_exception(error, 1_000))["home"] == home
    stored = encode({"type": home, "text": str(error), "traceback": "", "args": list(error.args), "attrs": {}})
    read = unpack_exception(stored)
    assert (type(read), read.args) == (type(error), error.args)
    assert type(pickle.loads(pickle.dumps(error))) is type(error)


def test_both_stored_names_of_a_class_are_read():
    assert exception_at("clusterkit.jobs.forked.processes:ProcessDied") is ProcessDied


def test_only_whole_names_are_replaced_and_the_longest_wins():
    rename = stored_names._renaming({"a.b": "x", "a.b.C": "y.C"})
    assert rename("dict[a.b.C, a.b.Cat | a.bc.D | my.a.b.E | a.b]") == "dict[y.C, x.Cat | a.bc.D | my.a.b.E | x]"
    assert as_present(home_of(NodeId)) == "clusterkit.base.identity.NodeId"
