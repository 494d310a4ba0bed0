"""Every example in a docstring runs. Those of the pages run in `tests/integration/test_pages.py`."""

import doctest
import importlib
import pkgutil
from pathlib import Path

import pytest

import clusterkit

MODULES = sorted(module.name for module in pkgutil.walk_packages(clusterkit.__path__, "clusterkit."))


@pytest.mark.parametrize("name", MODULES)
def test_module(name: str) -> None:
    if name == "clusterkit.__main__":
        return
    module = importlib.import_module(name)
    if ">>>" in Path(module.__file__).read_text():  # searching a module for examples takes longer than running them
        assert doctest.testmod(module).failed == 0
