"""Lets a layer use something that only a higher layer can build, without knowing which layer that is.

The lower layer declares a protocol, and asks for its provider. The package's ``__init__``, which is above all layers,
names the module that implements it. That module is imported on first use.
"""

from importlib import import_module
from typing import Any

_modules: dict[str, str] = {}


def provide(protocol: str, module: str) -> None:
    """Register ``module``, given by its dotted name, as the implementation of the protocol named ``protocol``."""
    _modules[protocol] = module


def provider_of(protocol: str) -> Any:
    """Return the module that implements the protocol of this name."""
    return import_module(_modules[protocol])
