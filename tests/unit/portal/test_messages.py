"""The messages of portal.proto: those of the first clients byte for byte, and the generated file."""

import importlib.util
import sys
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet

from clusterkit.portal.messages import KINDS, pack, proto, text_field, unpack

ROOT = Path(__file__).parents[3]

FIRST: dict[str, Any] = {
    "00000000 0000000c 0a036b6579 120576616c7565": proto.SetRequest(key="key", value="value"),
    "00000001 00000005 0a036b6579": proto.SetResponse(key="key"),
    "00000002 00000005 0a036b6579": proto.GetRequest(key="key"),
    "00000003 0000000c 0a036b6579 120576616c7565": proto.GetResponse(key="key", value="value"),
    "00000003 00000005 0a036b6579": proto.GetResponse(key="key"),
}


@pytest.mark.parametrize("data", FIRST)
def test_first_four_message_types_keep_their_encoding(data: str) -> None:
    frame, message = bytes.fromhex(data), FIRST[data]
    assert pack(message) == frame
    assert unpack(frame[3], frame[8:]) == message


@pytest.mark.parametrize("length", [0, 1, 127, 128, 16_383, 16_384, 1 << 20])
def test_a_field_is_written_as_protobuf_writes_it(length: int) -> None:
    assert text_field(2, "x" * length) == proto.GetResponse(value="x" * length).SerializeToString()


def test_requests_are_even_and_responses_odd() -> None:
    assert [number % 2 for number in KINDS] == [kind.__name__.endswith("Response") for kind in KINDS.values()]
    assert [number for number in KINDS if number < 16] == [0, 1, 2, 3]


def test_unknown_or_malformed_message_raises_value_error() -> None:
    with pytest.raises(ValueError, match="unknown type 99"):
        unpack(99, b"")
    with pytest.raises(ValueError, match="type 0 is not a valid SetRequest"):
        unpack(0, b"\x0a\xff")
    with pytest.raises(ValueError, match="type 2 is not a valid GetRequest"):
        unpack(2, b"\x0a\x01\xff")  # not UTF-8


def test_generated_file_matches_the_proto_file(tmp_path: Path) -> None:
    protoc = importlib.import_module("grpc_tools.protoc")  # here, because it does not run with the lowest protobuf
    described = tmp_path / "described"
    assert protoc.main(["", f"-I{ROOT}", f"--descriptor_set_out={described}", "clusterkit/portal/portal.proto"]) == 0
    [written] = FileDescriptorSet.FromString(described.read_bytes()).file
    generated = FileDescriptorProto()
    proto.DESCRIPTOR.CopyToProto(generated)
    for message in (written, generated):
        forget_json_names(message)
    assert written == generated, "generate it again: clusterkit/portal/messages.py says how"


def test_the_file_with_the_first_java_names_has_the_same_messages(tmp_path: Path) -> None:
    protoc = importlib.import_module("grpc_tools.protoc")
    described = tmp_path / "described"
    files = "clusterkit/portal/portal.proto", "examples/portal/first_java_clients.proto"
    assert protoc.main(["", f"-I{ROOT}", f"--descriptor_set_out={described}", *files]) == 0  # no name clashes

    current, first = FileDescriptorSet.FromString(described.read_bytes()).file
    [kinds] = first.enum_type
    java_name = first.options.java_package or first.package, first.options.java_outer_classname, kinds.name
    assert java_name == ("com.xum.proto", "PortalProto", "PortalMessageType")
    assert not first.options.java_multiple_files
    assert list(kinds.value) == current.enum_type[0].value[:4]
    assert list(first.message_type) == current.message_type[:4]


def forget_json_names(described: Any) -> None:
    """Remove the JSON names, which only one of the two descriptors has."""
    for message in getattr(described, "message_type", getattr(described, "nested_type", ())):
        for field in message.field:
            field.ClearField("json_name")
        forget_json_names(message)


def test_without_protobuf_the_error_says_how_to_install_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "google.protobuf.message", None)
    spec = importlib.util.find_spec("clusterkit.portal.messages")
    assert spec is not None
    assert spec.loader is not None
    with pytest.raises(ModuleNotFoundError, match=r"^clusterkit\.portal needs protobuf: pip install protobuf$"):
        spec.loader.exec_module(importlib.util.module_from_spec(spec))
