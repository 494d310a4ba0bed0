"""What the wire layer does for references to actors, with a stand-in for their class."""

import sys
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import pytest

from clusterkit import message
from clusterkit.core.values.annotations import codec_of, compile_annotation
from clusterkit.core.values.codecs.base import Tagged
from clusterkit.core.values.field_checks import Mismatch
from clusterkit.core.values.hints import written_annotations
from clusterkit.core.values.payload import decode, encode
from clusterkit.core.values.payload_checks import blame
from clusterkit.core.values.references import RECEIVER, Reference
from clusterkit.errors import UnsupportedPayload

T = TypeVar("T")


class Worker:
    pass


@dataclass
class Handle(Reference, Generic[T]):
    cls: type = object

    def _as_class(self, cls):
        return Handle(cls)

    def _may_be(self, cls):
        return issubclass(self.cls, cls)


@message
@dataclass
class Witness:
    number: int

    def __post_init__(self):
        self.receiver = RECEIVER.get()


@pytest.mark.parametrize(("annotation", "cls"), [(Handle[Worker], Worker), (Handle[Any], object), (Handle, object)])
def test_a_received_reference_gets_the_class_of_its_annotation(annotation, cls):
    assert codec_of(annotation).unpack(Handle()) == Handle(cls)


def test_only_a_reference_that_may_have_the_class_matches():
    codec = codec_of(Handle[Worker])
    assert [codec.matches(value) for value in (Handle(Worker), Handle(int), "worker")] == [True, False, False]


def test_a_plain_value_in_place_of_a_reference_is_kept_and_a_tagged_one_is_refused():
    assert codec_of(Handle[Worker]).unpack("worker") == "worker"
    with pytest.raises(Mismatch):
        codec_of(Handle[Worker]).unpack(Tagged("date", "2026-01-02"))


def test_a_field_of_a_message_is_checked_without_the_class_of_the_actor():
    check, handle = compile_annotation(Handle[Worker]).check(lambda kind: kind is Handle), Handle(int)
    assert check(handle) is handle
    with pytest.raises(Mismatch):
        check("worker")


def test_the_base_class_leaves_the_class_of_the_actor_to_its_subclass():
    with pytest.raises(NotImplementedError):
        Reference()._as_class(Worker)
    with pytest.raises(NotImplementedError):
        Reference()._may_be(Worker)


def test_the_receiver_is_known_only_while_its_payload_is_decoded():
    [witness] = decode(encode([Witness(1)]), receiver="kernel")
    assert (witness.receiver, RECEIVER.get()) == ("kernel", None)


def test_a_class_that_cannot_be_sent_gives_its_own_advice():
    class Local:
        _clusterkit_unsendable = "send its reference"

    with pytest.raises(UnsupportedPayload, match=r"args\[0\]: .*Local cannot be sent: send its reference"):
        encode([Local()])


def test_the_receiver_is_also_known_to_an_object_outside_a_list():
    assert decode(encode({"only": Witness(1)}), receiver="kernel")["only"].receiver == "kernel"


def test_the_search_for_an_unsendable_value_continues_after_a_valid_message():
    with pytest.raises(UnsupportedPayload) as caught:
        blame([Witness(1), 1 << 70], "args")
    assert caught.value.path == "args[1]"


def test_annotations_are_read_on_a_python_without_annotationlib(monkeypatch):
    monkeypatch.delitem(sys.modules, "annotationlib", raising=False)
    assert written_annotations(Witness) == {"number": int}
