"""The messages for a plain ``with`` and an unknown keyword. ``test_mistakes.py`` checks the classes that use them."""

import inspect

import pytest

from clusterkit.core.misuse import AsyncOnly, suggests_keywords


class Session:
    __enter__ = AsyncOnly("open_session()")


@suggests_keywords(settings=["zone"], of_node=["database"])
def start(name, *, seeds=(), cookie=None):
    return name, seeds, cookie


def test_a_plain_with_names_the_remedies_while_an_object_still_lacks_the_method():
    with pytest.raises(TypeError, match=r"^Session .*`async with`.* use open_session\(\)$"):
        Session().__enter__()
    assert not hasattr(Session(), "__enter__")
    assert isinstance(Session.__enter__, AsyncOnly)


def test_a_later_base_class_supplies_the_method():
    class Blocking:
        def __enter__(self):
            return "entered"

    assert type("Both", (Session, Blocking), {})().__enter__() == "entered"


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
