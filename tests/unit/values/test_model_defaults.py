"""Pydantic does not validate defaults, so a model with one that nobody has set arrives as it is."""

from datetime import datetime

import pytest
from pydantic import AwareDatetime, BaseModel, Field

from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.field_checks import Mismatch


class Order(BaseModel):
    number: int
    coupon: str = Field("", min_length=4)
    discount: int = None
    created: AwareDatetime = Field(default_factory=datetime.now)
    tags: list[str] = Field(default_factory=list, max_length=1)


def sent(order):
    codec = codec_of(list[Order])
    return codec.unpack(codec.pack([order]))[0]


def test_defaults_that_nobody_has_set_arrive_with_their_values():
    order = Order(number=7)
    order.tags.append("gift")
    assert (sent(order), sent(order).model_fields_set) == (order, {"number"})


@pytest.mark.parametrize(
    "change",
    [
        lambda order: setattr(order, "coupon", ""),
        lambda order: setattr(order, "number", "seven"),
        lambda order: order.tags.extend("ab"),
    ],
)
def test_an_invalid_value_that_the_program_has_set_is_still_refused(change):
    change(order := Order(number=7))
    with pytest.raises(Mismatch):
        sent(order)
