"""Classes for the tests of ``type=``. Stored samples have their names and fields."""

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from uuid import UUID

from pydantic import BaseModel, Field


class State(Enum):
    OPEN = "open"


class Bid(BaseModel):
    id: UUID
    amount: Decimal = Field(gt=0)
    state: State
    at: datetime


@dataclass
class Line:
    count: int
    price: Decimal


BID = Bid(id=UUID(int=1), amount=Decimal("1.10"), state=State.OPEN, at=datetime(2026, 1, 1, tzinfo=UTC))
LINE = Line(2, Decimal("9.9"))
SAMPLES = {
    "model": (Bid, BID),
    "dataclasses": (list[Line], [LINE]),
    "containers": (dict[int, tuple[State, set[UUID]]], {7: (State.OPEN, {UUID(int=2)})}),
}
