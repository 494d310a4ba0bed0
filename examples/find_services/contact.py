"""The contact of the data service. Other services reach the data through it, without knowing where it is stored.

CLUSTERKIT_COOKIE=... python -m examples.find_services.contact
"""

from clusterkit import call
from examples.find_services.data import DataService
from examples.find_services.role import Role, main


class DataContact(Role):
    module, resource, requires = "contact", "data_contact", (DataService.resource,)

    @call(concurrent=True)  # a slow answer does not delay other callers
    async def load(self, player: str) -> int:
        return await self.one(DataService).call(DataService.load, player)

    @call(concurrent=True)
    async def save(self, player: str, score: int) -> int:
        return await self.one(DataService).call(DataService.save, player, score)


if __name__ == "__main__":
    main("contact", lambda _: DataContact())
