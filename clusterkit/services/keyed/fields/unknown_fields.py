"""The parts of a loaded state that the present classes lack, kept until it is saved again. This module is pure."""

from collections.abc import Mapping
from typing import Any

from clusterkit.core.values.kept_fields import KeptFields
from clusterkit.services.keyed.fields.saved_values import Shapes


class UnknownFields(dict[str, Any], KeptFields):
    """The trees of an actor's own unknown fields by name, and the unknown fields of the objects in its state."""

    __slots__ = ("forms", "is_exact", "shapes", "types", "unfit")

    def __init__(self, shapes: Shapes) -> None:
        KeptFields.__init__(self)
        self.shapes = shapes
        self.types: Mapping[str, int] = {}
        """The checksums with which the actor's own unknown fields were saved."""
        self.forms: Mapping[str, Any] = {}
        """The forms of the actor's own unknown fields (`clusterkit.services.keyed.fields.forms`)."""
        self.unfit: list[str] = []
        """The fields that were loaded although they do not fit their typed dicts or new types."""
        self.is_exact = True
        """Whether the actor got exactly the saved values: nothing was migrated, and no default was filled in."""
