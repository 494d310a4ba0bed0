"""The data service. It keeps the players' best scores in a file, so that they survive a restart.

CLUSTERKIT_COOKIE=... python -m examples.find_services.data
"""

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path

from clusterkit import call
from examples.find_services.role import Role, main


class DataService(Role):
    module, resource = "data", "data_service"

    def __init__(self, file: Path) -> None:
        self.file = file

    @call
    async def load(self, player: str) -> int:
        """Return a player's best score, or 0 for a new player."""
        return await asyncio.to_thread(self.read, player)

    @call
    async def save(self, player: str, score: int) -> int:
        """Store a score if it is the player's best, and return the best score. Repeating the call is harmless."""
        return await asyncio.to_thread(self.write, player, score)

    def read(self, player: str) -> int:
        with closing(self.open()) as db:
            return next((best for (best,) in db.execute("SELECT best FROM scores WHERE player = ?", [player])), 0)

    def write(self, player: str, score: int) -> int:
        with closing(self.open()) as db, db:
            best = "INSERT INTO scores VALUES (?, ?) ON CONFLICT DO UPDATE SET best = max(best, excluded.best)"
            db.execute(best, [player, score])
        return self.read(player)

    def open(self) -> sqlite3.Connection:
        db = sqlite3.connect(self.file)
        db.execute("CREATE TABLE IF NOT EXISTS scores (player TEXT PRIMARY KEY, best INTEGER)")
        return db


if __name__ == "__main__":
    main("data", lambda folder: DataService(folder / "scores.sqlite"))
