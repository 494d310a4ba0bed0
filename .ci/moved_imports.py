"""Adapts the imports in the previous release's tests to today's package.

Those tests set up the programs of the manual with inner names, which are free to move or go. Without this, one such
import would stop all tests of its file, and of each file that imports it.
"""

import ast

from lookup import MISSING, find, modules_that_define


def follow_moves(source: str) -> str:
    """Return a test's source with each missing name imported from the one module that now defines it.

    Of several such modules, the one counts whose name still ends as before. Any other name is not imported, so only the
    tests that use it fail, with `NameError`. All lines keep their numbers.
    """
    if "from clusterkit" not in source:
        return source
    lines = source.split("\n")
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, ast.ImportFrom) or (node.module or "").partition(".")[0] != "clusterkit":
            continue
        homes = [_present_module(node.module, alias.name) for alias in node.names]
        if set(homes) == {node.module}:
            continue
        imports = [
            f"from {home} import {ast.unparse(alias)}" for home, alias in zip(homes, node.names, strict=True) if home
        ]
        statement = " " * node.col_offset + ("; ".join(imports) or "pass")
        lines[node.lineno - 1 : node.end_lineno] = [statement, *[""] * (node.end_lineno - node.lineno)]
    return "\n".join(lines)


def _present_module(module: str, name: str) -> str | None:
    if find(f"{module}.{name}") is not MISSING:
        return module
    candidates = modules_that_define(name)
    namesakes = [candidate for candidate in candidates if candidate.endswith(module.removeprefix("clusterkit"))]
    candidates = namesakes or candidates
    return candidates[0] if len(candidates) == 1 else None
