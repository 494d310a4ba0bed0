"""Simulates several releases of a program that load and save the same state in turn."""

from dataclasses import field, make_dataclass
from typing import Any

from pydantic import create_model

from clusterkit import message
from clusterkit.services.keyed.fields.schema import Schema
from clusterkit.services.keyed.model.snapshot import ActorSnapshot, pack_snapshot, unpack_snapshot

KINDS = ["dataclass", "frozen", "message", "model"]


def record(kind: str, name: str = "Line", /, **fields: Any) -> Any:
    """Make a class of one release. A field is given as ``(annotation, default)``, with ``...`` for no default."""
    if kind == "model":
        return create_model(name, __module__="shop", **fields)
    given = [
        (key, hint) if default is ... else (key, hint, field(default=default))
        for key, (hint, default) in fields.items()
    ]
    cls = make_dataclass(name, given, frozen=kind == "frozen", slots=kind == "frozen", kw_only=True)
    cls.__module__ = "shop"
    return message(cls) if kind == "message" else cls


class Release:
    """An actor with these annotations, loaded from what the store has."""

    def __init__(
        self, stored: bytes | None = None, attributes: dict[str, Any] | None = None, **annotations: Any
    ) -> None:
        cls = type("Cart", (), {"__annotations__": annotations, **(attributes or {})})
        self.schema = Schema(cls, cls)
        self.schema.pack_defaults()
        self.actor, self.unknown, self.types = self.schema.new(), {}, self.schema.types
        if stored is not None:
            snapshot = unpack_snapshot(stored)
            self.unknown = self.schema.restore(self.actor, snapshot.fields, snapshot.types)
            self.types = self.schema._restorer.types_to_save(self.unknown)
            self.save()

    def save(self, **values: Any) -> bytes:
        vars(self.actor).update(values)
        return pack_snapshot(ActorSnapshot(1, self.schema.pack(self.actor, self.unknown), self.types, {}))


def set_in_init(make: Any) -> dict[str, Any]:
    return {"__init__": lambda self: setattr(self, "thing", make())}


def warnings_for(value: Any, hint: Any = Any) -> list[str]:
    release = Release(None, {"thing": None}, thing=hint)
    for _ in range(2):
        release.save(thing=value)
    return release.schema.take_warnings()
