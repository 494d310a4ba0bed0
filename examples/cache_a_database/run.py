"""Four cache servers, an API front end and a slow database: how often it is queried, even after a server dies.

python -m examples.cache_a_database.run
"""

import asyncio
import json
import os
import secrets
import sqlite3
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import quote
from urllib.request import urlopen

ROOT = Path(__file__).parents[2]
LOADER = "scores=examples.cache_a_database.database:load"
SCORES = {"Tom": 630, "Jack": 589, "Sam": 567, "Zoë": 701, "AC/DC": 333} | {f"student {n}": 400 + n for n in range(20)}
CONCURRENT = 50


class Database:
    """Creates the database file, and counts the queries that the cache servers make."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with closing(sqlite3.connect(path)) as database, database:
            database.execute("CREATE TABLE scores (student TEXT PRIMARY KEY, score INTEGER)")
            database.execute("CREATE TABLE asked (student TEXT)")
            database.executemany("INSERT INTO scores VALUES (?, ?)", SCORES.items())

    @property
    def asked(self) -> Counter[str]:
        """How often each existing student was queried."""
        with closing(sqlite3.connect(self.path)) as database:
            return Counter(student for (student,) in database.execute("SELECT student FROM asked") if student in SCORES)


class Server:
    """One process that runs `clusterkit cache serve`."""

    def __init__(self, name: str, process: asyncio.subprocess.Process) -> None:
        self.name = name
        self.process = process

    @classmethod
    async def start(cls, name: str, *options: str) -> "Server":
        command = ("-m", "clusterkit", "cache", "serve", f"{name}@127.0.0.1:0", "--ring", "scores", *options)
        pipe = asyncio.subprocess.PIPE
        return cls(name, await asyncio.create_subprocess_exec(sys.executable, *command, cwd=ROOT, stdout=pipe))

    async def read(self, words: str) -> str:
        """Read its output until it prints these words, and return the rest of that line."""
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            _, found, after = line.decode().strip().partition(words)
            if found:
                return after
        raise SystemExit(f"{self.name} exited before it printed {words!r}")

    async def end(self) -> None:
        if self.process.returncode is None:
            self.process.terminate()
        await self.process.communicate()


class Api:
    """A client of the HTTP API. A program in any language could do the same."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._threads = ThreadPoolExecutor(CONCURRENT)

    async def get(self, student: str) -> str:
        """Request a score. Return it with its source, or the reason why there is none."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, self._get, student)

    def _get(self, student: str) -> str:
        try:
            with urlopen(f"{self.url}/api?key={quote(student, safe='')}", timeout=10) as answer:  # noqa: S310 - our own
                return f"{json.load(answer)} ({answer.headers['X-Cache']})"
        except HTTPError as error:
            with error:
                return f"{error.code} ({json.load(error)['code']})"

    async def get_all(self, students: Iterable[str]) -> list[str]:
        """Request many scores concurrently."""
        return await asyncio.gather(*map(self.get, students))


async def show(api: Api, servers: list[Server], database: Database) -> None:
    now = asyncio.get_running_loop().time
    print(f"four cache servers, and an API on {api.url}")
    for student in ("Tom", "Tom", "Zoë", "AC/DC", "Nobody"):
        start = now()
        print(f"  {student}: {await api.get(student)}, {(now() - start) * 1000:.0f} ms")

    print(f"{CONCURRENT} concurrent requests for Jack, whom no server has yet")
    await api.get_all(["Jack"] * CONCURRENT)
    print(f"  the database was asked for Jack: {database.asked['Jack']}")

    print("everybody is asked for, twice")
    await api.get_all([*SCORES, *SCORES])
    before = database.asked
    print(f"  students: {len(SCORES)}, and the database was asked: {before.total()}")

    print(f"{servers[1].name} is killed, everybody is asked for again")
    servers[1].process.kill()
    answers = await api.get_all(SCORES)
    right = sum(answer.startswith(f"{score} ") for answer, score in zip(answers, SCORES.values(), strict=True))
    print(f"  right answers: {right}")
    print(f"  students whose score was in {servers[1].name} alone: {(database.asked - before).total()}")


async def main() -> None:
    os.environ["CLUSTERKIT_COOKIE"] = secrets.token_hex(32)  # the child processes inherit these variables
    with tempfile.TemporaryDirectory() as folder:
        os.environ["SCORES_DATABASE"] = str(Path(folder, "scores.db"))
        database = Database(Path(folder, "scores.db"))
        servers: list[Server] = []
        try:
            servers.append(await Server.start("cache1", "--group", LOADER))
            seed = ("--seed", await servers[0].read("listens on "))
            names = ("cache2", "cache3", "cache4")
            servers += [await Server.start(name, *seed, "--group", LOADER) for name in names]
            for server in servers:
                await server.read("caches scores")
            front = await Server.start("api", *seed, "--group", "scores", "--no-own", "--http", "127.0.0.1:0")
            servers.append(front)
            await show(Api(await front.read("answers HTTP on ")), servers, database)
        finally:
            await asyncio.gather(*(server.end() for server in servers))
    print("done")


if __name__ == "__main__":
    asyncio.run(main())
