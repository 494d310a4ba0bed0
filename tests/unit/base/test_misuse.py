"""The message for an unknown keyword. ``test_mistakes.py`` checks the classes that use it."""

import inspect

import pytest

from clusterkit.base.misuse import suggests_keywords


@suggests_keywords(settings=["zone"], of_node=["database"])
def start(name, *, seeds=(), cookie=None):
    return name, seeds, cookie


def test_known_keywords_and_the_signature_are_unchanged():
    assert start(name="a", seeds=["b"]) == ("a", ["b"], None)
    assert list(inspect.signature(start).parameters) == ["name", "seeds", "cookie"]


@pytest.mark.parametrize(
    ("keyword", "advice"),
    [
        ("seed", ". Did you mean 'seeds'?"),
        ("zones", ". Write config=Config(zone=...)"),
        ("cookie_file", ". Write cookie=Path(...)"),
        ("database", ". It is an argument of the node: write Node(database=...)"),
        ("xyzzy", ""),
    ],
)
def test_an_unknown_keyword_gets_the_nearest_name(keyword, advice):
    with pytest.raises(TypeError) as raised:
        start("a", **{keyword: 1})
    assert str(raised.value) == f"start() got an unexpected keyword argument {keyword!r}{advice}"
