"""An extension of Griffe, which reads the source for the site. It shows members as programs use them."""

from copy import copy
from typing import Any

import griffe

_WRAPPERS = ("blocking", "_direct")  # they make a method of clusterkit.sync from an async one


class AsUsed(griffe.Extension):
    """Hides how an attribute is computed, and shows a wrapped method with the signature of its original."""

    def on_class(self, *, cls: griffe.Class, **_: Any) -> None:
        """Adjust the attributes of one class."""
        for member in list(cls.members.values()):
            if not isinstance(member, griffe.Attribute):
                continue
            maker = str(member.value.function) if isinstance(member.value, griffe.ExprCall) else ""
            if maker in _WRAPPERS:
                cls.set_member(member.name, _blocking_method(member))
            elif maker == "Provided":
                member.value = member.annotation = None
            elif maker == "field" or "class-attribute" not in member.labels or str(member.value) == member.name:
                member.value = None
            if member.annotation is None and "instance-attribute" in member.labels:
                member.annotation = _type_of_argument(cls, member.name)
            member.labels &= {"property", "writable"}


def _type_of_argument(cls: griffe.Class, name: str) -> str | griffe.Expr | None:
    """Return the type of the constructor's argument, for an attribute that is set as in ``self.name = name``."""
    constructor = cls.members.get("__init__")
    if isinstance(constructor, griffe.Function) and name in constructor.parameters:
        return constructor.parameters[name].annotation
    return None


def _blocking_method(member: griffe.Attribute) -> griffe.Function:
    """Return the method for an assignment such as ``info = blocking(handle.JobHandle[Any].info)``."""
    owner, _, name = str(member.value.arguments[0]).rpartition(".")
    first, *rest = owner.partition("[")[0].split(".")
    original = member.modules_collection[[*member.module.resolve(first).split("."), *rest, name]]
    method = copy(original.final_target if original.is_alias else original)
    method.name, method.lineno, method.labels = member.name, member.lineno, set()
    return method
