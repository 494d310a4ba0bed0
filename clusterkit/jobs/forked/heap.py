"""The search for the objects of a class, such as the locks and connections that a fork has inherited."""

import gc
from typing import Any


def instances(*classes: type) -> list[Any]:
    """Return all objects of some classes and their subclasses."""
    kinds = list(classes)
    for kind in kinds:
        kinds += kind.__subclasses__()
    return [found for found in gc.get_referrers(*kinds) if type(found) in kinds]
