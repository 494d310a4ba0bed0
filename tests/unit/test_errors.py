"""The trees in errors.py and docs/reference/errors.md match the classes, and errors carry their attributes."""

import builtins
import inspect
import re
import textwrap
from pathlib import Path

import pytest

from clusterkit import errors
from clusterkit.errors import CallError, ClusterError, NodeDown, OldIncarnation, RemoteError, UnsupportedPayload

PAGE = Path(__file__).parents[2] / "docs/reference/errors.md"
LINE = re.compile(r"(?P<indent>[│├└─ ]*)(?P<name>[A-Z]\w+)(?: \((?P<second>\w+)\))?")


def drawn() -> dict[str, tuple[str, ...]]:
    """The names of the bases of each class, as the page draws them."""
    tree = PAGE.read_text("utf-8").split("```text\n", 1)[1].split("\n```", 1)[0]
    bases: dict[str, tuple[str, ...]] = {}
    path: list[str] = []
    for line in tree.splitlines():
        found = LINE.fullmatch(line)
        assert found, line
        depth = len(found["indent"]) // 3
        path[depth:] = [found["name"]]
        first = path[depth - 1] if depth else "Exception"
        bases[found["name"]] = (first, found["second"]) if found["second"] else (first,)
    return bases


CLASSES = {name: kind for name, kind in vars(errors).items() if inspect.isclass(kind) and issubclass(kind, Exception)}


def test_the_documented_tree_matches_the_class_hierarchy() -> None:
    assert drawn() == {name: tuple(base.__name__ for base in kind.__bases__) for name, kind in CLASSES.items()}


def test_the_tree_in_the_module_docstring_matches_the_class_hierarchy() -> None:
    tree = inspect.cleandoc(errors.__doc__ or "").split("\n\n")[2]
    listed: list[tuple[str, str]] = []
    path = ["Exception"]
    for line in textwrap.dedent(tree).splitlines():
        depth = (len(line) - len(line.lstrip())) // 4
        del path[depth + 1 :]
        head, _, subclasses = line.strip().rpartition(":")
        if head:
            listed.append((head, path[-1]))
            path.append(head)
        listed += [(name, path[-1]) for name in re.findall(r"\w+", subclasses)]
    assert sorted(listed) == sorted((name, kind.__bases__[0].__name__) for name, kind in CLASSES.items())


def test_every_error_has_a_row_with_its_cause_and_remedy() -> None:
    first_cells = re.findall(r"^\| ([^|]+) \|", PAGE.read_text("utf-8"), re.MULTILINE)
    explained = set(re.findall(r"`(\w+)", " ".join(first_cells)))
    base_classes = {"ClusterError", "OperationError", "CallError", "JoinError"}
    assert CLASSES.keys() - explained == base_classes


@pytest.mark.parametrize("name", [name for name in CLASSES if name != "RemoteError"])
def test_every_error_is_made_from_a_message_and_caught_by_all_its_bases(name: str) -> None:
    error = CLASSES[name]("what is wrong")
    assert isinstance(error, ClusterError)
    assert str(error) == "what is wrong"
    for base in drawn()[name][1:]:
        assert isinstance(error, CLASSES.get(base) or getattr(builtins, base))


@pytest.mark.parametrize("name", [name for name, kind in CLASSES.items() if issubclass(kind, CallError)])
def test_call_errors_default_node_target_and_executed(name: str) -> None:
    error = CLASSES[name]("message")
    assert isinstance(error, CallError)
    assert (error.node, error.target, error.executed) == (None, "", "no")


def test_call_error_stores_its_attributes() -> None:
    error = NodeDown("message", node="b", target="srv.get", executed="maybe", reason="restarted")
    assert (error.node, error.target, error.executed, error.reason) == ("b", "srv.get", "maybe", "restarted")
    assert NodeDown("message").reason == "down"


def test_a_value_that_cannot_be_sent_was_never_executed() -> None:
    error = UnsupportedPayload("message", path="args[0]", node="b", target="srv.get")
    assert (error.path, error.node, error.target, error.executed) == ("args[0]", "b", "srv.get", "no")
    assert UnsupportedPayload("message").path == ""


def test_old_incarnation_error_carries_the_known_incarnation() -> None:
    assert (OldIncarnation("message").known, OldIncarnation("message", 9).known) == (0, 9)


def test_protocol_error_records_whether_the_peer_was_authenticated() -> None:
    assert not errors.InvalidChecksum("message").proven
    assert errors.ProtocolError("message", proven=True).proven


@pytest.mark.parametrize(("text", "shown"), [("no", "app:Oops: no"), ("", "app:Oops")])
def test_a_remote_error_shows_type_and_text(text: str, shown: str) -> None:
    error = RemoteError("app:Oops", text, "Traceback ...")
    assert str(error) == shown
    assert (error.type_name, error.text, error.traceback_text) == ("app:Oops", text, "Traceback ...")
    assert RemoteError("app:Oops", text).traceback_text == ""


RETRYABLE = {"CrossedDials", "JoinTimeout", "NotInRing", "PeerLeaving", "PeerFull"}


@pytest.mark.parametrize("name", [name for name, kind in CLASSES.items() if issubclass(kind, errors.JoinError)])
def test_only_transient_join_errors_are_retryable(name: str) -> None:
    error = CLASSES[name]("message")
    assert isinstance(error, errors.JoinError)
    assert error.retryable == (name in RETRYABLE)
