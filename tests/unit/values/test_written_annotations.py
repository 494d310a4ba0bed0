"""Annotations are read without evaluating names that are not there yet."""

from clusterkit.core.values.hints import written_annotations


class Base:
    first: int


class Derived(Base):
    second: "Later"  # type: ignore[name-defined]  # noqa: F821


def test_inherited_annotations_are_excluded() -> None:
    assert list(written_annotations(Derived)) == ["second"]
    assert list(written_annotations(Base)) == ["first"]
