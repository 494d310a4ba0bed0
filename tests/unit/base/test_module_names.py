"""Scripts go by the name under which others import them."""

import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

import pytest

from clusterkit.base.module_names import find_module, shared_name


def script(monkeypatch: pytest.MonkeyPatch, *, file: str | None = None, spec: str | None = None) -> ModuleType:
    module = ModuleType("__main__")
    module.__file__ = file
    module.__spec__ = None if spec is None else ModuleSpec(spec, None)
    monkeypatch.setitem(sys.modules, "__main__", module)
    return module


def test_script_is_named_after_its_file(monkeypatch: pytest.MonkeyPatch) -> None:
    module = script(monkeypatch, file="/srv/bank.py")
    assert shared_name("__main__") == "bank"
    assert find_module("bank") is module


def test_a_module_run_by_python_m_has_its_full_name(monkeypatch: pytest.MonkeyPatch) -> None:
    module = script(monkeypatch, file="/srv/shop/bank.py", spec="shop.bank")
    assert shared_name("__main__") == "shop.bank"
    assert find_module("shop.bank") is module


def test_interactive_main_keeps_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    module = script(monkeypatch)
    assert shared_name("__main__") == "__main__"
    assert find_module("__main__") is module


def test_a_module_that_is_imported_too_is_found_before_the_script(monkeypatch: pytest.MonkeyPatch) -> None:
    script(monkeypatch, file="/srv/bank.py")
    imported = ModuleType("bank")
    monkeypatch.setitem(sys.modules, "bank", imported)
    assert find_module("bank") is imported


def test_unloaded_module_is_neither_found_nor_imported() -> None:
    assert shared_name("antigravity") == "antigravity"
    assert find_module("antigravity") is None
    assert "antigravity" not in sys.modules
