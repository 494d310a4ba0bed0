"""examples/sessions.py: a user stays logged in on all workers, even when one of them is killed."""

import os
import signal

import httpx
import pytest

from tests.integration.support.web_servers import TIMEOUT, WORKERS, isolate_group, pids, serve

isolate_group = pytest.fixture(autouse=True)(isolate_group)
NEW_CONNECTIONS = httpx.Limits(max_keepalive_connections=0)  # each reaches any of the workers


async def visit(client: httpx.AsyncClient) -> int:
    """Return how often the user has been here; ask again if the worker died before it answered."""
    while True:
        try:
            answer = await client.get("/")
        except httpx.TransportError:
            continue
        user = answer.raise_for_status().json()
        assert user["name"] == "Ada"
        visits: int = user["visits"]
        return visits


@pytest.mark.slow
@pytest.mark.timeout(3 * TIMEOUT)
async def test_a_session_survives_the_death_of_a_worker() -> None:
    async with serve("uvicorn", "--port", "0", *WORKERS, "tests.integration.examples.sessions_app:app") as server:
        workers = await pids(server, 4)
        async with httpx.AsyncClient(
            base_url=server.url, limits=NEW_CONNECTIONS, trust_env=False, timeout=TIMEOUT
        ) as client:
            assert (await client.get("/")).status_code == 401
            assert (await client.post("/login?name=Ada")).status_code == 204
            assert [await visit(client) for _ in range(20)] == list(range(1, 21))
            os.kill(workers["sessions-1"], signal.SIGKILL)
            seen = [await visit(client) for _ in range(20)]
            assert seen == sorted({*seen})
            assert seen[0] > 20
            assert (await client.post("/logout")).status_code == 204
            assert (await client.get("/")).status_code == 401
        code, log = await server.stop()
        assert (code, "Traceback" in log) == (0, False), log
