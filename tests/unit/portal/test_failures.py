"""Errors on their way from a Portal to its client."""

import pytest

from clusterkit.errors import (
    ConfigError,
    Conflict,
    MessageTooLarge,
    NoQuorum,
    ProtocolError,
    RemoteError,
    StoreError,
    UnsupportedPayload,
    UsageError,
)
from clusterkit.portal.failures import CLOSING, error_of, response_of
from clusterkit.portal.items import PortalItem
from clusterkit.services.store.limits import unpack
from clusterkit.services.store.table import Item as StoreItem


@pytest.mark.parametrize(
    "error",
    [
        MessageTooLarge("what is wrong"),
        ConfigError("what is wrong"),
        NoQuorum("what is wrong", executed="maybe"),
        NoQuorum("what is wrong"),
        StoreError("what is wrong", executed="maybe"),
        ProtocolError("what is wrong"),
    ],
)
def test_an_error_arrives_as_its_own_class(error: Exception) -> None:
    response = response_of(error, 7, "ada")
    assert response.id == 7
    arrived = error_of(response)
    assert (type(arrived), str(arrived)) == (type(error), "what is wrong")
    assert getattr(arrived, "executed", "no") == getattr(error, "executed", "no")


def test_conflict_carries_the_current_item() -> None:
    there = error_of(response_of(Conflict("changed", StoreItem("up", "7", 2.5)), 7, "ada"))
    assert isinstance(there, Conflict)
    assert there.current == PortalItem("ada", "up", "7", 2.5)
    missing = error_of(response_of(Conflict("gone", StoreItem(None, "", exists=False)), 7, "ada"))
    assert isinstance(missing, Conflict)
    assert missing.current is None


def test_undecodable_value_becomes_an_invalid_response() -> None:
    with pytest.raises(UsageError) as caught:
        unpack(b"\xc1")
    assert response_of(caught.value).reason == "invalid"


def test_other_errors_are_sent_with_a_reason_and_a_message() -> None:
    assert response_of(UnsupportedPayload("no")).reason == "invalid"
    assert response_of(UsageError("the node is closing")).reason == CLOSING
    arrived = error_of(response_of(ZeroDivisionError("oops")))
    assert isinstance(arrived, RemoteError)
    assert (arrived.type_name, arrived.text) == ("internal", "internal error: ZeroDivisionError('oops')")
