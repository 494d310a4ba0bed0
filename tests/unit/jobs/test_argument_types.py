"""A job's parameters cost as much as their types are large, and their fingerprint follows those types."""

from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from enum import Enum
from functools import reduce
from typing import Any, Generic, Literal, NamedTuple, TypeVar

import numpy as np
import pytest
from pydantic import SecretStr, create_model
from typing_extensions import TypeAliasType, TypedDict

from clusterkit import job
from clusterkit.jobs.declaring.definition import job_type
from tests.unit.keyed.releases import Release
from tests.unit.values.test_model_input import MODELS
from tests.unit.values.test_typed_values import SAME

T = TypeVar("T")


def taking(hint: Any) -> Any:
    def run(value): ...

    run.__annotations__ = {"value": hint}
    return job_type(job(run))


def generic(_: str, inner: Any) -> Any:
    class Pair(TypedDict, Generic[T]):
        left: inner | None
        right: inner | None

    return Pair[int]


def both(inner: Any) -> list[tuple[str, Any]]:
    return [("left", inner | None), ("right", inner | None)]


LEVELS = {
    "dataclass": lambda name, inner: make_dataclass(name, both(inner)),
    "named tuple": lambda name, inner: NamedTuple(name, both(inner)),
    "typed dict": lambda name, inner: TypedDict(name, dict(both(inner))),
    "generic": generic,
    "model": lambda name, inner: create_model(name, **dict(both(inner))),
    "union": lambda name, inner: TypeAliasType(f"{name}A", inner | int) | TypeAliasType(f"{name}B", inner | str),
}


def diamond(level: Any, depth: int, leaf: Any) -> Any:
    """Return a type in which the number of paths to the leaf grows exponentially with the depth."""
    return reduce(lambda inner, number: level(f"Level{number}", inner), range(depth), leaf) | None


@pytest.mark.parametrize(
    ("level", "depth"),
    [*((level, 34) for level in LEVELS.values()), (lambda name, inner: TypeAliasType(name, tuple[(inner,) * 8]), 12)],
    ids=[*LEVELS, "alias"],
)
def test_a_type_with_billions_of_paths_works_as_an_argument_and_as_state(level: Any, depth: int) -> None:
    first, same, other = (diamond(level, depth, leaf) for leaf in (bytes, bytes, float))
    kind = taking(first)
    assert kind.fingerprint == taking(same).fingerprint != taking(other).fingerprint
    assert kind.unpack_arguments(*kind.pack_arguments([None], {})) == ([None], {})
    assert Release(Release(thing=first).save(), thing=same).actor.thing is None


class Sum(TypedDict):
    operands: "list[Sum | Product | Decimal]"


class Product(TypedDict):
    operands: "list[Sum | Product | Decimal]"


def test_a_deep_value_of_a_recursive_union_is_packed_once() -> None:
    kind, value = taking(Sum), reduce(lambda inner, _: {"operands": [inner]}, range(29), Decimal(1))
    assert kind.unpack_arguments(*kind.pack_arguments([value], {})) == ([value], {})


def test_a_secret_works_and_the_fields_beside_it_count() -> None:
    mailbox = create_model("Mailbox", password=SecretStr)
    kind = taking(mailbox)
    [received], _ = kind.unpack_arguments(*kind.pack_arguments([mailbox(password="sesame")], {}))
    assert received.password.get_secret_value() == "sesame"
    assert kind.fingerprint != taking(create_model("Mailbox", password=SecretStr, user=str)).fingerprint


class Size(Enum):
    SMALL = "s"


@dataclass
class Folder:
    size: Size
    children: "list[Folder]"
    price: Decimal | None = None


Folder.__annotations__["children"] = list[Folder]


def test_each_type_has_its_own_fingerprint() -> None:
    unresolved = type("Late", (), {"__annotations__": {"at": "Gone"}})
    hints = [int, Folder, dict[str, list[Folder]], TypeAliasType("Sizes", set[Size]), Literal["it's"], unresolved]
    assert len({taking(hint).fingerprint for hint in hints}) == len(hints)


def is_accepted(hint: Any, value: Any) -> bool:
    try:
        taking(hint).check([value], {})
    except TypeError:
        return False
    return True


FITTING = [pair for pair in SAME if is_accepted(*pair)]


def test_only_the_samples_that_contradict_their_annotations_are_refused() -> None:
    assert len(SAME) - len(FITTING) == 19
    assert is_accepted(dict, {1: "a"})
    assert not is_accepted(dict, [1])


@pytest.mark.parametrize(("hint", "value"), [*FITTING, *((type(model), model) for model in MODELS)])
def test_every_type_that_can_be_sent_is_an_argument_and_a_result(hint: Any, value: Any) -> None:
    def echo(value): ...

    echo.__annotations__ = {"value": hint, "return": hint}
    kind = job_type(job(echo))
    [first], _ = kind.unpack_arguments(*kind.pack_arguments([value], {}))
    _, named = kind.unpack_arguments(*kind.pack_arguments([], {"value": value}))
    assert kind.fingerprint == taking(hint).fingerprint
    for arrived in (first, named["value"], kind.unpack_result(kind.pack_result(value))):
        assert type(arrived) is type(value)
        assert np.array_equal(arrived, value) if isinstance(value, np.ndarray) else arrived == value
