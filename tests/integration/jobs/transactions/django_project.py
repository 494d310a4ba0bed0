"""A copy of the Django project next to this file, and its commands."""

import asyncio
import json
import os
import shutil
import sys
from pathlib import Path
from subprocess import STDOUT
from urllib.parse import urlsplit

from tests.support.pages import ROOT
from tests.support.postgres import database_name


def django_settings(database):
    """Return the entry of ``DATABASES`` for the URL of a PostgreSQL database, or for the path of a file."""
    if isinstance(database, Path):
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": str(database), "OPTIONS": {"timeout": 60}}
    url = urlsplit(database)
    login = {"USER": url.username, "PASSWORD": url.password, "HOST": url.hostname, "PORT": url.port}
    return {"ENGINE": "django.db.backends.postgresql", "NAME": database_name(database), **login}


class Project:
    def __init__(self, parent, queue, **databases):
        self.folder = shutil.copytree(Path(__file__).with_name("project"), parent / "project")
        self.environment = os.environ | {
            "PYTHONPATH": os.pathsep.join([str(ROOT), str(self.folder)]),
            "DJANGO_SETTINGS_MODULE": "shop.settings",
            "SHOP_QUEUE": queue,
            "SHOP_DATABASES": json.dumps(databases),
        }
        self._processes = []

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        for process in self._processes:
            if process.returncode is None:
                process.kill()
                await process.wait()
            print(process.output()[-3_000:])

    async def start(self, *arguments):
        with (log := self.folder / f"{len(self._processes)}.log").open("w") as file:
            options = {"cwd": self.folder, "env": self.environment, "stdout": file, "stderr": STDOUT}
            process = await asyncio.create_subprocess_exec(sys.executable, "manage.py", *arguments, **options)
        process.output = log.read_text
        self._processes.append(process)
        return process

    async def run(self, *arguments):
        process = await self.start(*arguments)
        assert await asyncio.wait_for(process.wait(), 120) == 0, process.output()
        return process.output()

    def ran(self):
        return sorted(path.read_text().split()) if (path := self.folder / "ran").exists() else []
