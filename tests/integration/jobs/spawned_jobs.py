"""Jobs that a fresh interpreter imports."""

import logging
import os
import sqlite3
import subprocess
import time
from contextlib import closing, contextmanager
from contextvars import ContextVar
from pathlib import Path

from clusterkit import current_job, job

if "IMPORT_PID_FILE" in os.environ:
    Path(os.environ["IMPORT_PID_FILE"]).write_text(f"{os.getpid()}\n")
time.sleep(float(os.environ.get("IMPORT_SECONDS", "0")))
while "IMPORT_BLOCKER" in os.environ and Path(os.environ["IMPORT_BLOCKER"]).exists():
    time.sleep(0.01)
CHANGED = []
TENANT = ContextVar("tenant", default="")


@contextmanager
def select_tenant(work):
    TENANT.set(f"{TENANT.get()}{work.name}")
    yield


@job(process="spawn", retries=0, timeout=2)
def look() -> tuple[int, list[str], str]:
    return os.getpid(), CHANGED, TENANT.get()


@job(process="spawn", retries=0)
def save(path: str) -> int:
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.execute("INSERT INTO row VALUES ('job')")
    logging.getLogger("shop").info("saved %s", "a row", extra={"order": 7})
    logging.getLogger("shop").debug("too fine")
    return current_job().sync.store("counts").increment("saved")


@job(process="spawn", retries=0)
async def in_steps() -> int:
    return await current_job().step("pid", os.getpid)


@job(process="spawn", rate_limit=(2, 1))
def paced() -> float:
    return time.monotonic()


@job(name="hourly", process="spawn", rate_limit=(1, 3_600), requeue=False)
def hourly() -> int:
    return os.getpid()


@job(name="twice hourly", process="spawn", rate_limit=(2, 3_600), requeue=False)
def twice_hourly() -> None: ...


@job(process="spawn", rate_limit=(100, 1), recycle_after=1)
def recycled(blocker: str) -> int:
    Path(blocker).touch()
    return os.getpid()


@job(process="spawn", rate_limit=(1, 0.3), concurrency_key="key", recycle_after=1, retries=0)
def keyed(key: int) -> tuple[float, int]:
    return time.monotonic(), current_job().attempt


@job(process="spawn", retries=0)
def hang(path: str) -> None:
    command = subprocess.Popen(["sleep", "300"])
    Path(path).write_text(f"{os.getpid()} {command.pid}\n")
    command.wait()
