"""The web application of docs/operations/deployment.md runs as it is written, and a killed worker is replaced under its name."""

import os
import runpy
import signal
import subprocess
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest

from clusterkit import Node
from tests.conftest import eventually
from tests.integration.web.test_web_workers import TIMEOUT, serving

PAGE = Path(__file__).parents[3] / "docs/operations/deployment.md"


@pytest.fixture(autouse=True)
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Write the program of the page to a file, and keep its group apart from others of this machine."""
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    for name in ("CLUSTERKIT_COOKIE", "CLUSTERKIT_COOKIE_FILE", "CLUSTERKIT_SEEDS"):
        monkeypatch.delenv(name, raising=False)
    code = PAGE.read_text(encoding="utf-8").split("## Web workers")[1].split("```python\n")[1].split("```")[0]
    (path := tmp_path / "web.py").write_text(code, encoding="utf-8")
    return path


async def with_state(app: Any, state: Any, scope: Any, *rest: Any) -> None:
    """Hand on the state of the lifespan, as servers do."""
    await app({**scope, "state": dict(state)}, *rest)


async def test_a_worker_answers_with_the_names_of_all(program: Path) -> None:
    app = runpy.run_path(str(program))["app"]
    async with (
        app.router.lifespan_context(app) as state,
        httpx.AsyncClient(
            transport=httpx.ASGITransport(partial(with_state, app, state)), base_url="http://web"
        ) as client,
    ):
        assert (await client.get("/workers")).json() == ["web-1"]


@pytest.mark.slow
@pytest.mark.timeout(5 * TIMEOUT)
async def test_a_killed_worker_is_replaced_under_its_name() -> None:
    async with Node("web") as node, serving("uvicorn", "", "web:app") as server:
        names = [f"web-{number}" for number in range(1, 6)]
        await eventually(lambda: [each.name for each in node.ring.alive] == names, TIMEOUT)
        workers = subprocess.check_output(["pgrep", "-P", str(server.pid), "-f", "spawn_main"], timeout=60).split()
        incarnations = {each.incarnation for each in node.ring.alive}
        os.kill(int(workers[0]), signal.SIGKILL)
        await eventually(lambda: len({each.incarnation for each in node.ring.alive} - incarnations) == 1, TIMEOUT)
        await eventually(lambda: [each.name for each in node.ring.alive] == names, TIMEOUT)
        assert len(node.ring) == 5
