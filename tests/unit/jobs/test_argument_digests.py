"""The digests of a step's arguments are the same in every process and release, and differ for other data."""

import os
import subprocess
import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from ipaddress import ip_address, ip_network
from pathlib import PurePosixPath
from uuid import UUID

import pytest
from pydantic import BaseModel, HttpUrl, create_model
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, Session, mapped_column

from clusterkit.jobs.running.step_arguments import digests_of


class Size(Enum):
    SMALL = 1
    LARGE = 2


@dataclass
class Order:
    total: int
    size: Size = Size.SMALL


class User(BaseModel, extra="allow"):
    name: str


SAMPLES = [
    *(None, True, 7, 1.5, float("nan"), "7", "é\ud800", b"7", [7, "a"], {"b": 1, (2, 3): 2}, {"x", "y", "z"}),
    *(Size.LARGE, Decimal("1.10"), date(2026, 3, 1), datetime(2026, 3, 1, tzinfo=UTC), timedelta(1), UUID(int=7)),
    *(PurePosixPath("a/b"), Order(7), Order(7, Size.LARGE), User(name="Ada"), object()),
    *("x" * 2**20 + "y", "x" * 2**20 + "z", [*range(100)], {"a": ["b" * 100]}),
    *(
        User(name="Ada", age=36),
        HttpUrl("https://shop.example/7"),
        ip_address("192.0.2.1"),
        ip_network("2001:db8::/32"),
    ),
]
STORED = (
    "dc937b59 3cbc87c7 7902699b 9f29a130 9b2d5b46 12fc0e5d 16850546 fac40185 3f11be11 711b8551 4ea81585 "
    "9547857e 89158ddf 3485b2af be560bed 2059aa04 cc980151 c256b719 8decefb2 c722590d 61d0ec1c 8a8de823 "
    "f960d259 43a5e100 1569b72c bc6d9497 9aba85f1 45d8103a 4316a3ec e53d1c2e"
)


@pytest.mark.stored
def test_the_digests_are_those_that_were_stored_and_all_differ():
    assert digests_of(SAMPLES) == STORED
    assert len(set(STORED.split())) == len(SAMPLES)


@pytest.mark.parametrize("hash_seed", ["1", "2"])
def test_the_order_of_a_set_in_another_process_does_not_count(hash_seed):
    program = (
        "from clusterkit.jobs.running.step_arguments import *; print(digests_of([{frozenset('abcdef'), *'uvwxyz'}]))"
    )
    options = {"env": os.environ | {"PYTHONHASHSEED": hash_seed}, "text": True, "timeout": 60}
    output = subprocess.check_output([sys.executable, "-c", program], **options)
    assert output.strip() == digests_of([{frozenset("abcdef"), *"uvwxyz"}])


def test_a_class_may_move_and_get_fields_with_defaults():
    fields = [("total", int), ("note", str, ""), ("lines", list, field(default_factory=list))]
    order, user = make_dataclass("Order", fields, module="moved"), create_model("User", age=(int, 0), name=str)
    assert digests_of([order(7), user(name="Ada")]) == digests_of([Order(7), User(name="Ada")])
    assert digests_of([order(7, lines=["a"])]) != digests_of([Order(7)])


def test_the_order_of_a_dict_and_other_objects_do_not_count():
    endless = []
    endless.append(endless)
    assert digests_of([{"a": 1, "b": object()}, endless]) == digests_of([{"b": print, "a": 1}, object()])


@pytest.mark.stored
@pytest.mark.parametrize("bases", [(DeclarativeBase,), (MappedAsDataclass, DeclarativeBase)])
def test_a_row_of_sqlalchemy_counts_by_its_primary_key_and_is_not_loaded(bases):
    class Base(*bases):
        pass

    class Invoice(Base):
        __tablename__ = "invoices"
        id: Mapped[int] = mapped_column(primary_key=True)
        total: Mapped[int]

    Base.metadata.create_all(engine := create_engine("sqlite://"))
    with Session(engine) as session:
        session.add_all(rows := [Invoice(id=7, total=1), Invoice(id=8, total=1)])
        session.commit()
        assert digests_of(rows) == digests_of([["Invoice", [7]], ["Invoice", [8]]])
        assert not session.in_transaction()
    engine.dispose()


def test_a_part_that_is_repeated_is_read_once():
    def doubled(value):
        for _ in range(100):
            value = [value, value]
        return value

    first, again, other = digests_of([doubled(1), doubled(1), doubled(2)]).split()
    assert first == again != other
