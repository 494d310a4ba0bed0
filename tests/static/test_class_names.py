"""One class name means one class, so a search for a name finds one thing."""

import re
from collections import defaultdict
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "clusterkit"
RELEASED = {  # in packages that programs import already
    "Absent": {"gossip/messages.py", "kernel/error_values.py"},
    "Answer": {"actors/supervision_events.py", "cli/demo/watch.py"},
    "Closed": {"gossip/messages.py", "wire/handshake.py"},
    "Exit": {"actors/signals.py", "cli/ask/failure.py"},
    "Failed": {"cache/loads.py", "wire/handshake.py"},
    "Named": {"cli/ask/words.py", "hashring/nodes.py"},
    "Session": {"cli/ask/question.py", "wire/session.py"},
    "Status": {"command/status.py", "wire/proof.py"},
    "Tick": {"gossip/liveness/events.py", "transport/redial.py", "wire/handshake.py"},
    "Watch": {"cli/demo/watch.py", "cli/prompt/notices.py", "gossip/liveness/events.py"},
}


def test_no_new_class_has_the_name_of_another() -> None:
    files: defaultdict[str, set[str]] = defaultdict(set)
    for path in PACKAGE.rglob("*.py"):
        for name in re.findall(r"^class ([A-Z]\w*)", path.read_text(encoding="utf-8"), re.MULTILINE):
            files[name].add(path.relative_to(PACKAGE).as_posix())
    assert {name: its for name, its in files.items() if len(its) > 1} == RELEASED
