"""An error that was split off from its base class is still caught as that class, even by an earlier release."""

import pytest

from clusterkit import errors
from clusterkit.importing.moved import FORMER_ERRORS
from clusterkit.kernel.exceptions import pack_exception, unpack_exception


@pytest.mark.parametrize(("name", "former_name"), FORMER_ERRORS.items())
def test_a_release_without_the_new_class_receives_the_former_one(name, former_name, monkeypatch):
    new, former = (getattr(errors, full_name.partition(":")[2]) for full_name in (name, former_name))
    packed = pack_exception(new("the reason"))
    assert issubclass(new, former)
    assert type(unpack_exception(packed)) is new

    monkeypatch.delattr(errors, new.__name__)
    received = unpack_exception(packed)
    assert (type(received), str(received)) == (former, "the reason")
