"""Programs that import modules under their former paths get today's modules."""

import subprocess
import sys
from importlib import import_module

import pytest

from clusterkit import FailJob
from clusterkit.importing.moved import MOVED, former_arguments
from clusterkit.kernel.exceptions import pack_exception
from clusterkit.values.payload import decode

PRINTED = (  # by docs and examples
    "core.hash_ring",
    "core.vector_clock",
    "core.dotted_versions",
    "core.hybrid_clock",
    "cli.cookie",
)


def test_formerly_documented_paths_are_in_the_moved_table() -> None:
    assert set(PRINTED) <= set(MOVED)


def test_the_former_dataclass_decorator_is_the_standard_one() -> None:
    assert import_module("clusterkit.core.dataclass").dataclass is import_module("dataclasses").dataclass


FOLDERS = {"cli.commands", "cli.demo", "cli.prompt", "cli.top"}  # were modules


@pytest.mark.parametrize("former", sorted(set(MOVED) - FOLDERS))
def test_former_path_imports_the_current_module(former: str) -> None:
    module = import_module(f"clusterkit.{former}")
    assert module is import_module(f"clusterkit.{MOVED[former]}")
    assert module.__spec__ is not None
    assert module.__spec__.name == module.__name__ == f"clusterkit.{MOVED[former]}"


@pytest.mark.parametrize("former", sorted(FOLDERS))
def test_package_that_replaced_a_module_reexports_its_names(former: str) -> None:
    today = import_module(f"clusterkit.{MOVED[former]}")
    for name in (name for name in vars(today) if not name.startswith("__")):
        assert getattr(import_module(f"clusterkit.{former}"), name) is getattr(today, name)


def test_a_program_imports_names_from_former_paths() -> None:
    program = """
from clusterkit.core.hash_ring import HashRing
from clusterkit.services.cache import CacheGroup
from clusterkit.gossip.subscribers import EventStream
from clusterkit.ring.subscribers import EventStream as former
from clusterkit.wire.form_objects import register_type
import clusterkit.ring.gossip_ring
import clusterkit
assert HashRing is clusterkit.HashRing and CacheGroup is clusterkit.CacheGroup
assert clusterkit.ring.gossip_ring.GossipRing is clusterkit.GossipRing
assert EventStream is former is clusterkit.EventStream and register_type is clusterkit.register_type
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_an_unknown_path_is_still_an_import_error() -> None:
    with pytest.raises(ModuleNotFoundError):
        import_module("clusterkit.core.nowhere")


def test_former_argument_name_is_accepted_but_not_together_with_the_new_name() -> None:
    former: dict[str, str] = {"told": "f"}

    @former_arguments(told="callback")
    def on(kind: str, callback: str = "none") -> tuple[str, str]:
        return kind, callback

    assert on("up", **former) == on("up", callback="f") == on("up", "f") == ("up", "f")
    assert on("up") == ("up", "none")
    with pytest.raises(TypeError, match="twice"):
        on("up", callback="f", **former)


def test_a_moved_exception_travels_under_the_name_that_earlier_releases_know() -> None:
    assert decode(pack_exception(FailJob("declined"), 1000))["home"] == "clusterkit.jobs.control:FailJob"
    program = """
from clusterkit import FailJob
from clusterkit.values.loaded_classes import exception_at
assert exception_at("clusterkit.jobs.control:FailJob") is FailJob
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
