"""The rows of the matrix: the types of ordinary applications, each with two values."""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag, IntEnum, StrEnum
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, ClassVar, Generic, Literal, NamedTuple, NewType, NotRequired, Optional, TypeVar
from uuid import UUID

import msgspec
import numpy as np
import pydantic
from numpy.typing import NDArray
from pydantic import BaseModel, ConfigDict, Field, RootModel
from pydantic.alias_generators import to_camel
from typing_extensions import TypeAliasType, TypedDict

from clusterkit import message, register_type

T = TypeVar("T")
UserId = NewType("UserId", int)
ID, OTHER_ID = UUID(int=1), UUID(int=2)
NOW, DAY, PRICE = datetime(2026, 3, 1, 12, 30, 5, 250, UTC), date(2026, 3, 1), Decimal("19.90")
Status = StrEnum("Status", ["OPEN", "PAID"])
Level = IntEnum("Level", ["LOW", "HIGH"])
Colour = Enum("Colour", {"RED": "r", "BLUE": "b"})
Access = Flag("Access", ["READ", "WRITE"])
Prices = TypeAliasType("Prices", dict[str, Decimal | None])


@dataclass
class Contact:
    name: str
    email: str | None = None
    born: Optional[date] = None


@dataclass(frozen=True, slots=True)
class Line:
    sku: Annotated[str, "the article"]
    price: Decimal
    unit: Literal["kg", "piece"] = "piece"


@dataclass(kw_only=True)
class Order:
    table: ClassVar[str] = "orders"
    id: UUID
    user: UserId
    at: datetime
    status: Status = Status.OPEN
    lines: list[Line] = field(default_factory=list)
    total: Decimal = field(init=False)

    def __post_init__(self):
        self.total = sum((line.price for line in self.lines), Decimal(0))


@dataclass
class Folder:
    path: "Path"
    children: "list[Folder]" = field(default_factory=list)
    grant: "Grant | None" = None


@dataclass
class Grant:
    access: Access
    colour: Colour
    level: Level


@dataclass
class Box(Generic[T]):
    item: T
    more: tuple[T, ...] = ()


@dataclass
class Shift(Box[date]):
    starts: time = time(9)
    lasts: timedelta = timedelta(hours=8)
    local: datetime | None = None


@dataclass
class Usage:
    hits: Counter[str]
    days: defaultdict[date, list[int]]
    recent: OrderedDict[str, float]
    hosts: set[IPv4Address]
    raw: bytes = b""


@message
@dataclass(frozen=True)
class Moved:
    player: str
    to: tuple[int, int] | None
    status: Status = Status.OPEN


class User(BaseModel):
    name: str
    email: str | None = None
    tags: list[str] = []


class Account(BaseModel, extra="forbid"):
    id: UUID
    balance: Annotated[Decimal, Field(ge=0)] = Decimal(0)
    plan: Literal["free", "pro"] = "free"
    roles: set[Level] = Field(default_factory=set)
    opened: pydantic.AwareDatetime = Field(default_factory=lambda: NOW)


class Team(BaseModel):
    owner: Account | None
    by_day: Mapping[date, Sequence[Line]] = {}
    prices: Prices = {}


class Profile(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, use_enum_values=True, validate_assignment=True)
    full_name: str
    home_page: pydantic.HttpUrl | None = None
    colour: Colour | None = None

    @pydantic.field_validator("full_name")
    @classmethod
    def strip(cls, name):
        return name.strip()

    @pydantic.computed_field
    @property
    def initial(self) -> str:
        return self.full_name[0]


class Card(BaseModel, frozen=True, strict=True):
    kind: Literal["card"] = "card"
    expires: date


class Transfer(BaseModel):
    kind: Literal["transfer"] = "transfer"
    reference: int | str


Payment = Annotated[Card | Transfer, Field(discriminator="kind")]


class Page(BaseModel, Generic[T]):
    items: list[T]
    next: int | None = None


class Comment(BaseModel):
    text: str
    replies: list["Comment"] = []
    author: Optional["Author"] = None


class Author(User):
    id: UserId
    colour: Colour = Colour.RED


class Webhook(BaseModel, extra="allow"):
    body: dict[str, Any]
    detail: pydantic.JsonValue = None


class Ids(RootModel[list[UUID]]):
    pass


@pydantic.dataclasses.dataclass
class Reading:
    value: Annotated[float, Field(gt=0)]
    at: datetime | None = None


class Address(TypedDict):
    town: str
    since: date | None
    kind: NotRequired[Literal["home", "work"]]


class Quote(NamedTuple):
    price: Decimal
    until: date | None = None


class Offer(BaseModel):
    address: Address
    quote: Quote


class Money:
    def __init__(self, cents: int):
        self.cents = cents

    def __repr__(self):
        return f"Money({self.cents})"


register_type(Money, pack=lambda money: money.cents, unpack=Money)


class Invoice(BaseModel, arbitrary_types_allowed=True):
    total: Money | None


class Click(msgspec.Struct):
    id: UUID
    at: datetime | None = None


register_type(Click, pack=msgspec.to_builtins, unpack=lambda fields: msgspec.convert(fields, Click))


@dataclass
class Embedding:
    vector: NDArray[np.float32] | None


LINE, CARD = Line("pear", PRICE, "kg"), Card(expires=DAY)
ROWS = {  # an annotation, and two of its values
    "Contact": (Contact, Contact("a"), Contact("b", "b@example.com", DAY)),
    "Order": (Order, Order(id=ID, user=1, at=NOW), Order(id=ID, user=2, at=NOW, status=Status.PAID, lines=[LINE])),
    "Folder": (
        Folder,
        Folder(Path("a")),
        Folder(Path("b"), [Folder(Path("c"), [], Grant(Access.READ | Access.WRITE, Colour.RED, Level.LOW))]),
    ),
    "Box[Line]": (Box[Line], Box(LINE), Box(LINE, (LINE,))),
    "Shift": (Shift, Shift(DAY), Shift(DAY, (DAY,), local=NOW.replace(tzinfo=None))),
    "Usage": (
        Usage,
        Usage(Counter(), defaultdict(list), OrderedDict(), set()),
        Usage(Counter("aab"), defaultdict(list, {DAY: [1]}), OrderedDict(a=1.5), {IPv4Address("192.0.2.1")}, b"\xff"),
    ),
    "Moved": (Moved, Moved("a", None), Moved("b", (1, 2), Status.PAID)),
    "User": (User, User(name="a"), User(name="b", email="b@example.com", tags=["new"])),
    "Account": (Account, Account(id=ID), Account(id=ID, balance=PRICE, plan="pro", roles={Level.HIGH})),
    "Team": (Team, Team(owner=None), Team(owner=Account(id=ID), by_day={DAY: [LINE]}, prices={"a": PRICE, "b": None})),
    "Profile": (Profile, Profile(fullName="a"), Profile(fullName=" b", homePage="https://example.com/", colour="b")),
    "Payment": (Payment, Transfer(reference="7"), CARD),
    "Page[Payment]": (Page[Payment], Page[Payment](items=[]), Page[Payment](items=[CARD, Transfer(reference=7)])),
    "Comment": (
        Comment,
        Comment(text="a"),
        Comment(text="b", replies=[Comment(text="c", author=Author(name="d", id=1))]),
    ),
    "Webhook": (Webhook, Webhook(body={}), Webhook(body={"a": [1, None]}, detail={"b": [1.5]}, source="shop")),
    "Ids": (Ids, Ids([]), Ids([ID, OTHER_ID])),
    "Reading": (Reading, Reading(1.0), Reading(2.5, NOW)),
    "Address": (Address, {"town": "a", "since": None}, {"town": "b", "since": DAY, "kind": "home"}),
    "Quote": (Quote, Quote(PRICE), Quote(PRICE, DAY)),
    "Offer": (Offer, *(Offer(address={"town": "a", "since": day}, quote=Quote(PRICE, day)) for day in (None, DAY))),
    "Invoice": (Invoice, Invoice(total=None), Invoice(total=Money(5))),
    "Contact|Line|None": (Contact | Line | None, None, LINE),
    "dict[UUID,list[User]]": (dict[UUID, list[User]], {}, {ID: [User(name="a")]}),
    "Prices": (Prices, {"a": None}, {"a": PRICE}),
    "UserId": (UserId, 1, 2),
    "Colour": (Colour, Colour.RED, Colour.BLUE),
    "list[Click]": (list[Click], [Click(ID)], [Click(OTHER_ID, NOW)]),
    "Embedding": (Embedding, Embedding(None), Embedding(np.array([1, 2], np.float32))),
}

type Tree[V] = V | list[Tree[V]]


@dataclass
class Result[V]:
    value: Tree[V] | None


ROWS["Result[date]"] = Result[date], Result(None), Result([DAY, [DAY]])
