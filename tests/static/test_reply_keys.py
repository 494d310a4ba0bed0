"""No reader of a reply uses a `NotRequired` key without checking for it. pyright finds such uses, and mypy does not."""

import json
import pkgutil
import re
import sys
from importlib import import_module
from typing import NotRequired, get_origin, is_typeddict

import pytest

from clusterkit.node.admin import replies
from tests.static.test_typing import HUNG, run

MODULES = [import_module(found.name) for found in pkgutil.iter_modules(replies.__path__, f"{replies.__name__}.")]
TYPES = {name: kind for module in MODULES for name, kind in vars(module).items() if is_typeddict(kind)}
MISTAKE = """
from clusterkit.node.admin.replies.ring import MemberRow

def parent_of(row: MemberRow) -> str:
    return row["parent"]
"""


@pytest.mark.slow
@pytest.mark.timeout(HUNG + 10)
def test_keys_that_may_be_absent_are_checked_for(tmp_path):
    hints = [item for kind in TYPES.values() for item in kind.__annotations__.items()]
    omitted = {key for key, hint in hints if get_origin(hint) is NotRequired}
    decided_by_request = {name for name, kind in TYPES.items() if not kind.__total__}
    (mistake := tmp_path / "mistake.py").write_text(MISTAKE)

    readers = "clusterkit/node/admin", "clusterkit/cli", "clusterkit/dashboard", mistake
    printed = run("pyright", "--outputjson", "--pythonpath", sys.executable, *readers)
    unchecked = [
        (error["file"], found[1])
        for error in json.loads(printed)["generalDiagnostics"]
        if (found := re.search(r'"(\w+)" is not a required key in "(\w+)', error["message"]))
        if found[1] in omitted and found[2] not in decided_by_request
    ]
    assert unchecked == [(str(mistake), "parent")]
