"""For test programs that earlier releases run too. Up to 0.12.0, the package's folders were not in layers."""

from importlib import import_module


def internal(name):
    """Import a module by today's name, such as ``core.wire.session``, from the release that this process runs."""
    try:
        return import_module(f"clusterkit.{name}")
    except ModuleNotFoundError:
        return import_module(f"clusterkit.{name.partition('.')[2]}")
