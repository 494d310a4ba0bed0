"""A seed that is not the address which a member announces."""

FRONT = "10.9.9.9:7022"


class Forwarding:
    """The network of a simulated client, in which each connection to `FRONT` goes to the next of the members ``names``.

    That is a second address if the names are all the same, and otherwise a load balancer.
    """

    def __init__(self, sim, client, names):
        self.reaches_front = True
        self.reaches_members = True  # at the addresses that they announce
        self._sim, self._network, self._names = sim, sim.world.network(client), iter(names)

    async def connect(self, host, port):
        if f"{host}:{port}" == FRONT:
            if not self.reaches_front:
                raise ConnectionRefusedError
            member = self._sim[next(self._names)].id
            host, port = member.host, member.port
        elif not self.reaches_members:
            raise ConnectionRefusedError
        return await self._network.connect(host, port)

    def __getattr__(self, name):
        return getattr(self._network, name)
