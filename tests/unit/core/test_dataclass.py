"""Classes of `clusterkit.core.dataclass` behave as those of the standard library."""

import copy
import dataclasses
import inspect
import pickle
from collections.abc import Callable
from dataclasses import FrozenInstanceError, field
from typing import Any, ClassVar, Generic, TypeVar

import pytest

from clusterkit.core.dataclass import dataclass

T = TypeVar("T")
Decorate = Callable[..., Any]


def classes(dataclass: Decorate) -> dict[str, Any]:
    @dataclass(frozen=True, slots=True)
    class Plain(Generic[T]):
        """Has defaults, and a factory."""

        kind: ClassVar[str] = "plain"
        a: T
        b: str = "b"
        c: list[int] = field(default_factory=list)

    @dataclass(frozen=True, slots=True)
    class Empty:
        """Has no field."""

    @dataclass(frozen=True, slots=True)
    class Own:  # noqa: PLW1641 - the decorator adds it
        """Has methods of its own."""

        a: int
        b: int = 0

        def __post_init__(self) -> None:
            if self.a < 0:
                raise ValueError(self.a)

        def __eq__(self, other: object) -> bool:
            return isinstance(other, Own) and other.a == self.a

        def __repr__(self) -> str:
            return "own"

    @dataclass(frozen=True, slots=True)
    class Options:
        """Has a field with options."""

        a: int
        b: int = field(default=0, compare=False, repr=False)

    @dataclass(frozen=True, slots=True)
    class Sub(Options):
        """Has a dataclass as base."""

        c: int = 3

    @dataclass(frozen=True, slots=True)
    class Undocumented:
        a: int = 1

    @dataclass(frozen=True, slots=True, order=True)
    class Ordered:
        """Has an order."""

        a: int = 1

    @dataclass
    class Loose:
        """Has no options."""

        a: int = 1

    return {name: each for name, each in locals().items() if isinstance(each, type)}


OURS, THEIRS = classes(dataclass), classes(dataclasses.dataclass)
EXAMPLES: dict[str, list[tuple[Any, ...]]] = {
    "Plain": [(1,), (1, "b"), (1, "c"), (1, "b", [2])],
    "Empty": [()],
    "Own": [(1,), (1, 2), (2,)],
    "Options": [(1,), (1, 2), (2,)],
    "Sub": [(1,), (1, 2, 4)],
    "Undocumented": [(), (2,)],
    "Ordered": [(), (2,)],
    "Loose": [(), (2,)],
}


@pytest.mark.parametrize("name", EXAMPLES)
def test_a_class_is_as_the_standard_one(name: str) -> None:
    ours, theirs = OURS[name], THEIRS[name]
    assert str(inspect.signature(ours)) == str(inspect.signature(theirs))
    assert (ours.__doc__, ours.__match_args__, ours.__qualname__) == (
        theirs.__doc__,
        theirs.__match_args__,
        theirs.__qualname__,
    )
    assert repr(ours.__dataclass_fields__) == repr(theirs.__dataclass_fields__)
    assert getattr(ours, "__slots__", None) == getattr(theirs, "__slots__", None)


@pytest.mark.parametrize("name", EXAMPLES)
def test_an_object_is_as_the_standard_one(name: str) -> None:
    pairs = [(OURS[name](*example), THEIRS[name](*example)) for example in EXAMPLES[name]]
    for ours, theirs in pairs:
        assert repr(ours) == repr(theirs)
        assert dataclasses.asdict(ours) == dataclasses.asdict(theirs)
        assert [ours == other for other, _ in pairs] == [theirs == other for _, other in pairs]
        assert ours != theirs
        assert copy.deepcopy(ours) == dataclasses.replace(ours) == ours
        try:
            hashed = hash(theirs)
        except TypeError as error:
            with pytest.raises(TypeError, match=str(error)):
                hash(ours)
        else:
            assert hash(ours) == hash(ours) == hashed


@dataclass(frozen=True, slots=True)
class Kept:
    """Can be found by `pickle`."""

    a: int
    b: Any = None


def test_it_can_be_pickled_and_matched_and_shown_within_itself() -> None:
    assert pickle.loads(pickle.dumps(Kept(1, "b"))) == Kept(1, "b")
    match Kept(1, "b"):
        case Kept(a, b=b):
            assert (a, b) == (1, "b")
    within: list[Any] = []
    within.append(Kept(1, within))
    assert repr(within) == "[Kept(a=1, b=[...])]"


def test_it_is_frozen_and_so_are_its_fields_in_a_subclass() -> None:
    class Sub(Kept):
        """Has a dictionary."""

    for each, name in ((Kept(1), "a"), (Kept(1), "other"), (Sub(1), "a")):
        with pytest.raises(FrozenInstanceError, match=f"cannot assign to field '{name}'"):
            setattr(each, name, 2)
        with pytest.raises(FrozenInstanceError, match=f"cannot delete field '{name}'"):
            delattr(each, name)
    own: Any = Sub(1)
    own.other = 2
    assert own.other == 2
    del own.other
    assert not hasattr(own, "other")


def test_a_field_is_checked_after_it_is_set() -> None:
    with pytest.raises(ValueError, match="-1"):
        OURS["Own"](-1)
