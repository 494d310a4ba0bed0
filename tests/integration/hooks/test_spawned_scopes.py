"""A job in a fresh interpreter has the same Sentry tags as a forked one, wherever the program sets Sentry up."""

import json
import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, json, logging, sys
from contextlib import suppress
import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from clusterkit import JobFailed, Node, job

class Printer(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            print(json.dumps(sorted(event.get("tags", ()))), flush=True)

def set_up():
    logs = LoggingIntegration(event_level=logging.ERROR)
    sentry_sdk.init("http://key@127.0.0.1/1", transport=Printer, integrations=[logs], default_integrations=False)

if sys.argv[1] == "at import":
    set_up()
sentry_sdk.set_tag("import", 1)

@job(retries=0, process="spawn")
def charge(user: str) -> None:
    sentry_sdk.set_tag(user, 1)
    sentry_sdk.capture_message("from the child")
    raise ValueError

async def main():
    async with Node("a@127.0.0.1:0", cookie="x" * 16) as node:
        await node.ring.join("shop")
        node.jobs.work(charge, concurrency=1)
        for user in ("ada", "bob"):
            with suppress(JobFailed):
                await (await node.jobs.enqueue(charge, user)).result(60)

if __name__ == "__main__":
    if sys.argv[1] == "in main":
        set_up()
    sentry_sdk.set_tag("main", 1)
    sentry_sdk.get_global_scope().set_tag("global", 1)
    asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(("where", "events"), [("at import", 2), ("in main", 1)])
def test_each_event_has_the_tags_of_the_start_and_of_its_own_attempt(tmp_path, where, events):
    (script := tmp_path / "shop.py").write_text(PROGRAM)
    done = subprocess.run([sys.executable, script, where], capture_output=True, text=True, timeout=120, check=False)
    expected = [[user, "global", "import", "main"] for user in ("ada", "bob") for _ in range(events)]
    assert sorted(map(json.loads, done.stdout.splitlines())) == expected, done.stderr
