"""Fields without an annotation, which are saved by the classes of their values."""

from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum

import pytest

from clusterkit import UnsupportedPayload, register_type
from clusterkit.services.keyed.fields.inferred import FieldClasses
from tests.unit.keyed.releases import Release, set_in_init

NO_ANNOTATION = set_in_init(list)


def test_a_registered_class_is_found_by_its_name() -> None:
    class Money(Decimal):
        pass

    with pytest.raises(UnsupportedPayload, match="thing"):  # its tag would be that of `Decimal`
        Release(None, NO_ANNOTATION).save(thing=[Money(2)])
    register_type(Money, pack=str, unpack=Money, name="test.inferred.Money")
    [loaded] = Release(Release(None, NO_ANNOTATION).save(thing=[Money(2)]), NO_ANNOTATION).actor.thing
    assert (type(loaded), loaded) == (Money, 2)


def test_tagged_and_untagged_values_are_mixed() -> None:
    values = [datetime(2030, 1, 2, tzinfo=UTC), Decimal("1.10")]
    assert Release(Release(None, NO_ANNOTATION).save(thing=values), NO_ANNOTATION).actor.thing == values


def test_a_class_that_is_not_loaded_is_named() -> None:
    weather = Enum("Weather", ["RAIN"], module="forecasts")
    stored = Release(None, NO_ANNOTATION).save(thing=[weather.RAIN])
    weather.__qualname__ = "Renamed"
    with pytest.raises(ValueError, match=r"thing\[0\].*forecasts\.Weather.* is not loaded"):
        Release(stored, NO_ANNOTATION)


class Pair(tuple):
    __slots__ = ()


class Form:
    _fields = ("name",)


@pytest.mark.parametrize("kind", [Pair, Form])
def test_a_stored_name_does_not_select_a_class_that_is_more_than_data(kind: type) -> None:
    assert FieldClasses(Release, (), lambda _: None).find(f"{__name__}.{kind.__name__}") is None


def test_a_class_that_another_function_defines_is_reported() -> None:
    class Weather(Enum):
        RAIN = 1

    release = Release(None, NO_ANNOTATION)
    release.save(thing=[Weather.RAIN])
    [warning] = release.schema.take_warnings()
    assert all(words in warning for words in ("Cart.thing", "Weather", "may not be loaded"))
