"""Classes are found by a stored name among those that are loaded, and nothing is imported."""

import sys
from dataclasses import dataclass, is_dataclass, make_dataclass
from types import ModuleType

import pytest

from clusterkit.core.values.loaded_classes import find_class, home_of, is_unimported


def define(monkeypatch: pytest.MonkeyPatch, module: str, name: str) -> type:
    monkeypatch.setitem(sys.modules, module, ModuleType(module))
    kind = make_dataclass(name, [])
    kind.__module__ = module
    setattr(sys.modules[module], name, kind)
    return kind


def test_a_class_is_found_in_its_module_or_in_a_function(monkeypatch) -> None:
    @dataclass
    class Local:
        pass

    for kind in (define(monkeypatch, "parcels", "Parcel"), Local):
        assert find_class(home_of(kind), is_dataclass) is kind


def test_a_moved_class_is_found_if_there_is_no_doubt(monkeypatch) -> None:
    first = define(monkeypatch, "first_labels", "MovedLabel")
    assert find_class("gone.MovedLabel", is_dataclass) is first
    assert find_class("gone.MovedLabel", lambda _: False) is None
    second = define(monkeypatch, "second_labels", "MovedLabel")
    assert find_class("gone.MovedLabel", is_dataclass) is None
    assert find_class("gone.MovedLabel", is_dataclass, "second_labels") is second


def test_a_module_that_exists_is_recognized_without_importing_it(tmp_path, monkeypatch) -> None:
    (tmp_path / "depot").mkdir()
    for name in ("__init__", "crates"):
        (tmp_path / "depot" / f"{name}.py").write_text("raise SystemExit")
    monkeypatch.syspath_prepend(tmp_path)
    names = ["depot", "depot.crates", "depot.gone", "depot.crates.inner", "no_depot.crates", "sys", ".depot"]
    assert [name for name in names if is_unimported(name)] == ["depot", "depot.crates"]
    define(monkeypatch, "other_crates", "MovedCrate")
    assert find_class("depot.crates.MovedCrate", is_dataclass) is None
