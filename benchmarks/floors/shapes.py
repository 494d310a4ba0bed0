"""Further shapes of typed values, each with about a thousand elements, as an annotation and a function that makes it."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum, StrEnum
from typing import Any, NamedTuple, NotRequired, TypedDict
from zoneinfo import ZoneInfo

from pydantic import BaseModel, field_validator

NEW_YEAR = datetime(2026, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))
Colour = StrEnum("Colour", ["RED", "BLUE"])
State = Enum("State", ["NEW", "PAID"])


@dataclass
class Address:
    """Has an optional scalar."""

    city: str
    code: int | None


@dataclass
class Person:
    """Has an optional object."""

    name: str
    home: Address | None


@dataclass
class Ticket:
    """Has an enum that travels as a str, and one that travels with its class."""

    id: int
    colour: Colour
    state: State


@dataclass(frozen=True, slots=True)
class Point:
    """Has slots."""

    x: float
    y: float


class Entry(TypedDict):
    """Has an optional key."""

    id: int
    name: str
    note: NotRequired[str]


class Quote(NamedTuple):
    """Travels as a list."""

    id: int
    price: float


@dataclass
class Meeting:
    """Has a datetime with a zone."""

    id: int
    at: datetime


@dataclass
class Checked:
    """Has a hook, whose changes the receiver must undo."""

    id: int
    tags: list[str]

    def __post_init__(self) -> None:
        if self.id < 0:
            raise ValueError(self.id)


class Validated(BaseModel):
    """The same as a pydantic model."""

    name: str
    tags: list[str]

    @field_validator("name")
    @classmethod
    def strip(cls, name: str) -> str:
        """Tidy the name."""
        return name.strip()


@dataclass
class Tree:
    """Has no long list."""

    height: int
    children: list[Tree]


def tree(height: int) -> Tree:
    return Tree(height, [tree(height - 1) for _ in range(3 if height else 0)])


def listed(hint: Any, make: Callable[[int], Any]) -> tuple[Any, Callable[[], Any]]:
    return list[hint], lambda: [make(n) for n in range(1_000)]


SHAPES: dict[str, tuple[Any, Callable[[], Any]]] = {
    "optional1k": listed(Person, lambda n: Person(f"n{n}", Address("Bern", n if n % 2 else None) if n % 3 else None)),
    "enums1k": listed(Ticket, lambda n: Ticket(n, [*Colour][n % 2], [*State][n % 2])),
    "slots1k": listed(Point, lambda n: Point(n / 3, n / 7)),
    "typeddicts1k": listed(Entry, lambda n: {"id": n, "name": f"n{n}"} | ({"note": "new"} if n % 4 else {})),
    "namedtuples1k": listed(Quote, lambda n: Quote(n, n / 3)),
    "unions1k": listed(Point | Address, lambda n: Point(n / 3, n / 7) if n % 2 else Address("Bern", n)),
    "zoned1k": listed(Meeting, lambda n: Meeting(n, NEW_YEAR + timedelta(hours=n))),
    "hooks1k": listed(Checked, lambda n: Checked(n, ["a"])),
    "validators1k": listed(Validated, lambda n: Validated(name=f"n{n}", tags=["a"])),
    "datekeys1k": (
        dict[date, Decimal],
        lambda: {date(2020, 1, 1) + timedelta(n): Decimal(n) / 4 for n in range(1_000)},
    ),
    "tree1k": (Tree, lambda: tree(6)),
}
