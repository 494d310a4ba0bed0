"""Keeps the attributes of a subclass of `Node` apart from the library's attributes.

`Node` gains names with each release, and a subclass may already use them, as in ``self.jobs = []``. So an instance of a
subclass has none of the library's state. It wraps a plain `Node`, its host, and gets from it every attribute that it
does not define itself. The library uses only the host, and hands the program's own object to actors and jobs.

The rule is that the library calls a subclass's version of the methods in `_OVERRIDABLE`, and of no others. Any other
override applies only to the program's own calls. A generated class stands between `Node` and the subclass, so
``issubclass`` and ``super`` work, but ``__bases__`` and ``Node.__subclasses__()`` show that class.
"""

from contextlib import suppress
from functools import cache
from typing import Any, TypeVar, cast

N = TypeVar("N")

_HOST, _WRAPPER = "_clusterkit_host", "_clusterkit_wrapper"
_OVERRIDABLE = ("aclose", "inspect", "ref", "stats", "stop", "whereis")
"""The methods that the library has always called on a node, and for which it therefore uses a subclass's version."""


class BaseNode:
    """The base class of `Node`, by which the layers below it recognize a node."""


def host_of(node: N) -> N:
    """Return the plain node that an instance of a program's subclass wraps, or ``node`` itself if it wraps no node."""
    return cast("N", getattr(node, _HOST, node))


def shown_to_program(host: N) -> N:
    """Return the instance of a program's subclass that wraps ``host``, or ``host`` itself if it is not wrapped."""
    return cast("N", getattr(host, _WRAPPER, host))


def separate(subclass: type, base: type) -> None:
    """Make the instances of a new subclass wrap an instance of ``base``."""
    if base in subclass.__bases__ and subclass.__module__ != __name__:
        subclass.__bases__ = tuple(_wrapper_of(base) if parent is base else parent for parent in subclass.__bases__)


class _FromHost:
    """An attribute of the host. It has no ``__set__``, so an attribute of the instance hides it."""

    def __init__(self, base: type, name: str) -> None:
        self._base = base
        self._name = name

    def __get__(self, node: Any, owner: type) -> Any:
        if node is None:
            return getattr(self._base, self._name)
        if self._name in _OVERRIDABLE:  # on the host, this name may lead back to the override
            return vars(self._base)[self._name].__get__(host_of(node))
        with suppress(AttributeError):
            return getattr(super(self._base, node), self._name)  # a mixin that follows `Node` in the bases
        return getattr(host_of(node), self._name)


@cache
def _wrapper_of(base: Any) -> type:
    class Wrapper(base):  # type: ignore[misc]
        def __new__(cls, *_args: Any, **_kwargs: Any) -> Any:
            node: Any = object.__new__(cls)
            host = object.__new__(base)
            node.__dict__[_HOST], host.__dict__[_WRAPPER] = host, node
            for name in _OVERRIDABLE:
                if callable(override := getattr(cls, name)) and override is not getattr(base, name):
                    vars(host)[name] = getattr(node, name)
            return node

        def __getattr__(self, name: str) -> Any:
            if name in vars(host := host_of(self)) and not hasattr(type(self), name):
                return vars(host)[name]
            return object.__getattribute__(self, name)  # raises the usual error

        async def __aenter__(self) -> Any:
            await host_of(self).__aenter__()
            return self

        def __repr__(self) -> str:
            return repr(host_of(self))

    for name in vars(base).keys() - {"open"}:  # `open` only calls `__aenter__`, which a subclass may override
        if not name.startswith("__"):
            setattr(Wrapper, name, _FromHost(base, name))
    return Wrapper
