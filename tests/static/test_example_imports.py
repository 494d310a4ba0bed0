"""Users copy the examples, so these import only what the API reference shows."""

import ast

import pytest

from docs.scripts.make_site import ROOT, SUBPACKAGES, exported, package_of

GENERATED = "clusterkit.portal.portal_pb2"  # the messages that the guide to the Portal shows


def shown_paths():
    """Return each package and name of the reference, with the path from which programs import it."""
    paths = {"clusterkit", *map(package_of, SUBPACKAGES)}
    for folder, names in exported().items():
        for module, name in names:
            package = ".".join(module.split(".")[:3]) if folder == "contrib" else package_of(folder)
            paths |= {package, f"{package}.{name}"}
    return paths


def inner_imports(source, shown):
    imported = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            imported += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            imported += [f"{node.module}.{alias.name}" for alias in node.names]
    ours = [path for path in imported if path.partition(".")[0] == "clusterkit"]
    return [path for path in ours if path not in shown and not path.startswith(GENERATED)]


def test_the_examples_import_only_what_the_reference_shows():
    shown, files = shown_paths(), sorted((ROOT / "examples").rglob("*.py"))
    assert files
    assert [f"{file}: {path}" for file in files for path in inner_imports(file.read_text("utf-8"), shown)] == []


@pytest.mark.parametrize(
    "source",
    [
        "from clusterkit.hashring.ring import HashRing",
        "from clusterkit import Node, runtime",
        "from clusterkit.testing import MessageNet",
        "def main():\n    import clusterkit.runtime",
    ],
)
def test_an_inner_import_is_found(source):
    assert len(inner_imports(source, shown_paths())) == 1
