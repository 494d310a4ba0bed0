"""The look at a state's size before it is packed refuses only what could never be saved, and stays cheap."""

import zlib
from dataclasses import dataclass

import pytest
from pydantic import BaseModel

from clusterkit import MessageTooLarge, register_type
from clusterkit.services.keyed.fields.schema import Schema
from clusterkit.services.keyed.fields.sizes import MAX_PARTS, refuse_far_too_large

TEXT = "x" * (3 << 20)
MAXIMUM = 1 << 20


@dataclass
class Page:
    text: str
    number: int = 1


class Form(BaseModel):
    text: str


@dataclass
class Compressed:
    text: str


register_type(
    Compressed,
    pack=lambda value: zlib.compress(value.text.encode()),
    unpack=lambda packed: Compressed(zlib.decompress(packed).decode()),
)


@pytest.mark.parametrize(
    "value",
    [TEXT, bytes(3 << 20), {TEXT}, (1, [TEXT]), {"a": Page(TEXT)}, Form(text=TEXT), [TEXT[: 1 << 20]] * 3],
    ids=lambda value: type(value).__name__,
)
def test_text_is_found_behind_any_number_of_fields_and_large_containers(value):
    fields = {f"field{number}": number for number in range(2 * MAX_PARTS)} | {"rows": [0] * 1_000, "value": value}
    with pytest.raises(MessageTooLarge, match="at least 3,145,728 bytes"):
        refuse_far_too_large(fields, b"", MAXIMUM)


def test_what_may_be_saved_or_has_been_saved_passes():
    page = Page("short")
    page.cache = TEXT
    broken = Page("")
    del broken.text
    refuse_far_too_large({"objects": [Compressed(TEXT), page, broken, object()]}, b"", MAXIMUM)
    refuse_far_too_large({"text": TEXT}, TEXT.encode(), MAXIMUM)
    with pytest.raises(MessageTooLarge):
        refuse_far_too_large({"text": TEXT, "more": "x"}, TEXT.encode(), MAXIMUM)


def test_a_schema_refuses_only_if_it_is_given_a_maximum():
    schema = Schema(Page, lambda: Page(""))
    assert len(schema.pack(Page(TEXT), {})) > len(TEXT)
    with pytest.raises(MessageTooLarge):
        schema.pack(Page(TEXT), {}, maximum=MAXIMUM)


def test_the_work_is_bounded_even_for_a_cycle():
    reads = []

    @dataclass
    class Link:
        next: object

        def __getattribute__(self, name):
            reads.append(name)
            return self

    cycle = []
    cycle.append(cycle)
    refuse_far_too_large({"cycle": cycle}, b"", MAXIMUM)
    refuse_far_too_large({"link": Link(None)}, b"", MAXIMUM)
    assert len(reads) <= MAX_PARTS
