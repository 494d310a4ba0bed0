"""Only base/introspection reads frames, bytecode or the heap, or uses a private name of the standard library."""

import ast
import re
import sys
from pathlib import Path

import pytest

import clusterkit

PACKAGE = Path(clusterkit.__file__).parent
OF_FRAMES = re.compile(r"f_(back|builtins|code|globals|lasti|lineno|locals)|(cr|gi|ag|tb)_frame|cr_await|gi_yieldfrom")
OF_BYTECODE = re.compile(r"co_(code|consts|names)|get_(objects|referents|referrers)|currentframe|pythonapi")
KINDS = {ast.Attribute, ast.Constant, ast.Subscript, ast.ImportFrom, ast.Import}  # matching all nodes is slow


def is_private(name):
    return name.startswith("_") and not name.startswith("__") and name != "_exit"  # `os._exit` is documented


def fragile_lines(source):
    nodes = [node for node in ast.walk(ast.parse(source)) if type(node) in KINDS]
    imported = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    standard = imported & sys.stdlib_module_names
    for node in nodes:
        match node:
            case ast.Attribute(attr=name) | ast.Constant(value=str(name)) if any(
                pattern.fullmatch(name) for pattern in (OF_FRAMES, OF_BYTECODE)
            ):
                yield node.lineno
            case ast.Attribute(ast.Name(module), name) if module in standard and is_private(name):
                yield node.lineno
            case ast.Subscript(ast.Call(ast.Name("vars"), [ast.Name(module)]), ast.Constant(str(name))):
                if module in standard and is_private(name):
                    yield node.lineno
            case ast.ImportFrom(module, names) if module in sys.stdlib_module_names:
                if module == "dis" or any(is_private(alias.name) for alias in names):
                    yield node.lineno
            case ast.Import(names) if any(alias.name == "dis" for alias in names):
                yield node.lineno


def test_no_other_folder_has_such_code():
    found = [
        f"{path.relative_to(PACKAGE)}:{line}"
        for path in PACKAGE.rglob("*.py")
        if path.parent.name != "introspection"
        for line in fragile_lines(path.read_text(encoding="utf-8"))
    ]
    assert not found, f"move these behind a function in clusterkit/base/introspection: {found}"


@pytest.mark.parametrize(
    "source",
    [
        "frame.f_back",
        "getattr(work, 'cr_frame')",
        "import sys; sys._getframe()",
        "from atexit import _clear",
        "import dis",
    ],
)
def test_the_check_finds(source):
    assert list(fragile_lines(source)) == [1]
