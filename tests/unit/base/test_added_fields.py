"""The pickle of a class that has gained fields since."""

from dataclasses import dataclass, field

from clusterkit.base.added_fields import with_added_fields


@with_added_fields
@dataclass(frozen=True, slots=True)
class Order:
    id: int
    note: str = "none"
    lines: list[str] = field(default_factory=list)


def test_the_fields_that_a_pickle_lacks_get_their_defaults():
    order = object.__new__(Order)
    order.__setstate__([7])
    assert order == Order(7, "none", [])
