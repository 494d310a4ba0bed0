"""No annotation uses a name that its class defines.

Annotations are evaluated after the class body. In ``def list(self) -> list[str]``, the second
``list`` is then the method, and `inspect.signature` fails. This check finds that with any version.
"""

import ast

from tests.support.pages import ROOT


def classes_in(parent):
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.ClassDef):
            yield node
        if not isinstance(node, ast.expr):  # an expression defines no class
            yield from classes_in(node)


def hidden_names(source):
    for cls in classes_in(ast.parse(source)):
        defined, annotations = set(), []
        for member in cls.body:
            if isinstance(member, ast.FunctionDef | ast.AsyncFunctionDef):
                defined.add(member.name)
                arguments = [node for node in ast.walk(member.args) if isinstance(node, ast.arg)]
                annotations += [member.returns, *(argument.annotation for argument in arguments)]
            elif isinstance(member, ast.AnnAssign):
                defined.update([ast.unparse(member.target)] if member.value else [])
                annotations.append(member.annotation)
        names = {node.id for each in filter(None, annotations) for node in ast.walk(each) if isinstance(node, ast.Name)}
        yield from (f"{cls.name}.{name}" for name in sorted(names & defined))


def test_the_check_finds_a_method_and_a_field():
    source = "class Locks:\n date: date = None\n set: set\n def list(self, keys: set) -> list[str]: ..."
    assert list(hidden_names(source)) == ["Locks.date", "Locks.list"]


def test_no_class_of_the_package_hides_a_name_from_its_annotations():
    assert [name for file in (ROOT / "clusterkit").rglob("*.py") for name in hidden_names(file.read_bytes())] == []
