"""Finds the definitions of names and of their members in the package's source.

Nothing is imported, so the result depends neither on the version of Python nor on the installed extras.
"""

import ast
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]


class Definition(NamedTuple):
    """The place that defines a name, and its docstring."""

    module: str
    docstring: str
    statement: ast.stmt

    @property
    def file(self) -> Path:
        """The source file of the module."""
        return _file_of(self.module)


def find_definition(module: str, name: str) -> Definition:
    """Find a name in the source of a module, and follow imports to the module that defines it.

    The name may begin with an imported module, as in ``steps.Steps``. Raises `ValueError` if the package
    does not define it.
    """
    first, _, rest = name.partition(".")
    for statement in _statements(_parse(module)):
        match statement:
            case ast.ImportFrom(module=str(origin)) if origin.startswith("clusterkit"):
                for alias in statement.names:
                    if (alias.asname or alias.name) != first:
                        continue
                    if rest:
                        return find_definition(f"{origin}.{alias.name}", rest)
                    return find_definition(origin, alias.name)

    found = _defined_in(module, _parse(module)).get(name)
    if found is None:
        raise ValueError(f"{_file_of(module)} does not define {name}")
    match found.statement:
        # An instance without a docstring of its own, as in ``ready = _Ready()``, has the docstring of its class.
        case (
            ast.Assign(value=ast.Call(func=ast.Name(id=maker))) | ast.AnnAssign(value=ast.Call(func=ast.Name(id=maker)))
        ) if not found.docstring:
            return found._replace(docstring=find_definition(module, maker).docstring)
    return found


def members_of(owner: Definition, *, inherited: bool) -> dict[str, Definition]:
    """Return the methods and attributes of a class by name, including those that its constructor sets."""
    if not isinstance(owner.statement, ast.ClassDef):
        return {}
    members: dict[str, Definition] = {}
    if inherited:
        for base in reversed(list(_bases(owner.module, owner.statement))):
            members |= members_of(base, inherited=True)

    own = _defined_in(owner.module, owner.statement.body)
    if "__init__" in own:
        for node in ast.walk(own["__init__"].statement):
            match node:
                case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                    members[name] = Definition(owner.module, "", own["__init__"].statement)
    return members | own


def _bases(module: str, statement: ast.ClassDef) -> Iterator[Definition]:
    """Yield the base classes that are part of the package."""
    for base in statement.bases:
        with suppress(ValueError):
            yield find_definition(module, ast.unparse(base).partition("[")[0])


def _defined_in(module: str, body: list[ast.stmt]) -> dict[str, Definition]:
    """Return what the body of a module or class defines. Of several overloads, the first with a docstring counts."""
    found: dict[str, Definition] = {}
    for statement, following in pairwise([*_statements(body), ast.Pass()]):
        match statement:
            case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                docstring = ast.get_docstring(statement)
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                docstring = ast.get_docstring(ast.Module([following], []))
            case _:
                continue
        if name not in found or not found[name].docstring:
            found[name] = Definition(module, docstring or "", statement)
    return found


def _file_of(module: str) -> Path:
    package = ROOT / module.replace(".", "/") / "__init__.py"
    return package if package.exists() else package.parent.with_suffix(".py")


@cache
def _parse(module: str) -> list[ast.stmt]:
    return ast.parse(_file_of(module).read_text(encoding="utf-8")).body


def _statements(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements of a body, including those under ``if TYPE_CHECKING`` and its ``else``."""
    for statement in body:
        if isinstance(statement, ast.If):
            yield from _statements([*statement.body, *statement.orelse])
        else:
            yield statement
