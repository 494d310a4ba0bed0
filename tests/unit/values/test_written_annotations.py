"""Annotations are read without evaluating names that are not there yet."""

import sys
from types import SimpleNamespace
from typing import Any

import pytest

from clusterkit.values.hints import written_annotations


class Base:
    first: int


class Derived(Base):
    second: "Later"  # type: ignore[name-defined]  # noqa: F821


def test_inherited_annotations_are_excluded() -> None:
    assert list(written_annotations(Derived)) == ["second"]
    assert list(written_annotations(Base)) == ["first"]


def test_annotationlib_is_asked_for_forward_references_when_available(monkeypatch: pytest.MonkeyPatch) -> None:
    def get_annotations(owner: Any, **options: str) -> dict[str, Any]:
        return {"second": options["format"]}

    library = SimpleNamespace(Format=SimpleNamespace(FORWARDREF="a reference"), get_annotations=get_annotations)
    monkeypatch.setitem(sys.modules, "annotationlib", library)
    assert written_annotations(Derived) == {"second": "a reference"}
