"""Every example in a docstring runs. Those of the pages run in `tests/integration/docs/test_pages.py`."""

import doctest
import importlib.util
import pkgutil
from pathlib import Path

import pytest

import clusterkit

MODULES = sorted(module.name for module in pkgutil.walk_packages(clusterkit.__path__, "clusterkit."))


@pytest.mark.parametrize("name", MODULES)
def test_the_doctests_of_each_module_pass(name: str) -> None:
    if name == "clusterkit.__main__":
        return
    needs_django_6 = (
        name.endswith((".task_backend", ".unique_tasks")) and importlib.util.find_spec("django.tasks") is None
    )
    if needs_django_6 or name.endswith(".outbox.models"):  # a model can be imported only in a project
        assert ">>>" not in Path(importlib.util.find_spec(name).origin).read_text()
        return
    module = importlib.import_module(name)
    if ">>>" in Path(module.__file__).read_text():  # searching a module for examples takes longer than running them
        assert doctest.testmod(module).failed == 0
