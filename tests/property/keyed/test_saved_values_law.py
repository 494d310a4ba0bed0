"""Saving generated fields and loading them again changes nothing, or else a warning has named the field."""

import sys
from collections.abc import Iterator
from dataclasses import is_dataclass
from random import Random
from types import ModuleType
from typing import Any

import pytest
from pydantic import BaseModel

from clusterkit.core.values.checksums import named_types
from clusterkit.services.keyed.fields import fingerprints, forms, packing, restoring, saved_values, survey
from clusterkit.services.keyed.fields.schema import Schema
from clusterkit.services.keyed.model.snapshot import ActorSnapshot, pack_snapshot, unpack_snapshot
from tests.support.marks import long
from tests.support.plants import Plants
from tests.support.seeds import violations_by_seed
from tests.support.state_values import HOME, actor_class, describe, generate_fields


class Running:
    """An actor that is saved as its activation would do it: only if the packed fields differ."""

    def __init__(self, cls: type, stored: bytes | None = None) -> None:
        self.schema = Schema(cls, cls)
        self.last, self.unknown, self.types = self.schema.pack_defaults(), {}, self.schema.types
        self.actor, self.stored = self.schema.new(), stored
        if stored is not None:
            snapshot = unpack_snapshot(stored)
            self.last, self.unknown, self.types = self.schema.load(self.actor, snapshot.fields, snapshot.types)

    def save(self) -> bool:
        packed = self.schema.pack(self.actor, self.unknown, self.last)
        if saved_values.is_same(packed, self.last):
            return False
        self.last, self.stored = packed, pack_snapshot(ActorSnapshot(1, packed, self.types, {}))
        return True


def places(mine: Any, other: Any) -> Iterator[tuple[Any, Any, Any]]:
    """Yield the mutable places that two values of one annotation have in common, with what the other has there."""
    if type(mine) is not type(other):
        return
    if isinstance(mine, list | tuple):
        pairs = list(enumerate(zip(mine, other, strict=False)))
    elif isinstance(mine, dict):
        pairs = [(key, (mine[key], other[key])) for key in mine if key in other]
    elif is_dataclass(mine) or isinstance(mine, BaseModel):
        pairs = [("part", (mine.part, other.part))]
    else:
        return
    for place, (part, replacement) in pairs:
        if type(mine).__hash__ is None:
            yield mine, place, replacement
        yield from places(part, replacement)


def change(actor: Any, field: Any, rng: Random) -> None:
    value = field.value(rng)
    if not (inner := list(places(getattr(actor, field.name), value))) or rng.random() < 0.4:
        setattr(actor, field.name, value)
        return
    owner, place, replacement = rng.choice(inner)
    if isinstance(owner, list | dict):
        owner[place] = replacement
    else:
        setattr(owner, place, replacement)


def move_classes(fields: list[Any], seed: int) -> None:
    module = sys.modules[f"moved_{seed}"] = ModuleType(f"moved_{seed}")
    for kind in [kind for field in fields for kind in named_types(field.hint) if kind.__module__ == HOME.__name__]:
        if kind.__module__ == HOME.__name__:
            kind.__module__ = module.__name__
            setattr(module, kind.__name__, vars(HOME).pop(kind.__name__))
    saved_values.shape_of.cache_clear()


def check(seed: int) -> list[str]:
    rng = Random(seed)
    fields = generate_fields(rng, losses=seed % 3 == 0, refused=True)
    cls = actor_class(fields)
    running, warnings, found = Running(cls), [], []
    for step in range(8):
        for field in rng.sample(fields, rng.randint(1, min(2, len(fields)))):
            change(running.actor, field, rng)
        running.save()
        warnings += running.schema.take_warnings()
        if running.save():
            found.append("an unchanged state is written again")
        if is_moving := step == 5 and seed % 2:
            move_classes(fields, seed)
        restarted = Running(cls, running.stored)
        for field in fields:
            before, after = (describe(getattr(each.actor, field.name)) for each in (running, restarted))
            is_warned = any(f"Generated.{field.name}" in warning for warning in warnings)
            if before != after and not is_warned:
                found.append(f"a restart changes {field.name}: {field.hint} from {before} to {after}")
            if is_warned and not field.may_be_lost:
                found.append(f"a needless warning: {warnings}")
        if not warnings and not is_moving and restarted.save():
            found.append("a loaded state is written again")
        if is_moving or rng.random() < 0.3:
            running = restarted
    sys.modules.pop(f"moved_{seed}", None)
    return found[:1]


@pytest.mark.parametrize(
    "seeds", [range(12), pytest.param(range(12, 160), marks=pytest.mark.slow), long(range(160, 5_000))], ids=str
)
def test_a_restart_changes_nothing_without_a_warning(seeds: range) -> None:
    assert violations_by_seed(seeds, check) == {}


@pytest.mark.law
@pytest.mark.parametrize("seed", [5_000])
def test_a_restart_changes_nothing_without_a_warning_for_one_seed(seed: int) -> None:
    assert check(seed) == []


def without_marks(kind: type, _: int) -> Any:
    return CONTENTS_READER(kind, 0)


CONTENTS_READER = fingerprints._contents_reader
FAULTS = {
    "a fingerprint ignores classes": (fingerprints, "_contents_reader", without_marks),
    "forms are not saved": (packing.StatePacker, "_forms", lambda *_: {}),
    "a change of only the forms is not written": (saved_values, "forms_of", lambda _: {}),
    "every container is regular": (survey.Survey, "look_at_default_items", survey.Survey.look_at_items),
    "shared objects are not noticed": (survey.Survey, "_unseen", lambda _, values: values),
    "losses are not reported": (forms.Comparison, "_lose", lambda *_, **__: None),
    "a move counts as a change": (restoring, "is_moved", lambda *_: False),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_a_planted_fault_is_found(fault: str, plants: Plants) -> None:
    plants.setattr(*FAULTS[fault])
    plants.find("a restart changes", check, range(600))


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants: Plants) -> None:
    plants.setattr(saved_values, "is_same", lambda *_: True)
    plants.find("a restart changes", check, [1])
