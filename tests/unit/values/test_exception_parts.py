"""The description of an exception, and the parts from which both of its stored forms are made."""

import pytest
from pydantic import BaseModel, ValidationError

from clusterkit.core.values.exceptions.classes import describe, make, stand_in
from clusterkit.core.values.exceptions.tags import is_exact, remove_tags
from clusterkit.core.values.loaded_classes import exception_at, home_of

ERRORS = (type("Hidden", (Exception,), {}),)


def test_a_group_is_described_with_its_members_apart_from_its_arguments():
    member = KeyError("sku")
    described = describe(ExceptionGroup("some", [member]))
    assert (described.arguments(), described.members) == (("some",), (member,))
    assert described.lineage() == ["builtins:ExceptionGroup", "builtins:Exception"]


def test_a_compiled_class_is_made_again_from_its_description():
    class Order(BaseModel):
        number: int

    with pytest.raises(ValidationError) as caught:
        Order(number="one")
    described = describe(caught.value)
    assert make(ValidationError, described.arguments(), described.attributes).errors() == caught.value.errors()


def test_a_bare_exception_does_not_get_the_fields_of_its_builtin_base():
    assert make(ImportError, ["lost"], {}).msg == "lost"
    assert make(ImportError, ["lost"], {}, bare=True).msg is None


def test_a_stand_in_has_the_name_of_another_class():
    kind = stand_in("shop", "Cart.Full", [ValueError])
    assert (home_of(kind, ":"), kind.__name__, str(kind("text"))) == ("shop:Cart.Full", "Full", "text")


def test_a_class_is_found_although_its_module_keeps_it_under_another_name():
    assert exception_at(f"{__name__}:Hidden") is ERRORS[0]


def test_a_class_that_is_not_loaded_cannot_be_a_value():
    with pytest.raises(LookupError):
        remove_tags(["class", "nowhere:Error"])


def test_a_tuple_in_a_dict_needs_a_tag():
    assert (is_exact({"a": [1]}), is_exact({"a": (1,)})) == (True, False)
