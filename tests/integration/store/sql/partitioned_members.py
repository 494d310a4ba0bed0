"""Members that share a real database, and whose other connections go through a firewall that a test controls."""

import errno

from clusterkit import Node
from clusterkit.core.transport.tcp import TcpNetwork
from tests.support.nodes import COOKIE, QUICK, eventually


class Firewall(TcpNetwork):
    """The network of one member. It refuses the ports that ``allows`` rejects, which looks like a dead process."""

    def __init__(self, allows):
        super().__init__(None)
        self.allows = allows
        self._streams = []

    async def connect(self, host, port):
        stream = await super().connect(host, port)
        self._streams.append((port, stream))
        self.enforce()
        if not self.allows(port):
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        return stream

    def enforce(self):
        for port, stream in self._streams:
            if not self.allows(port):
                stream.abort()


class Site:
    """The members of one test. ``app(node)`` is called for each of them."""

    def __init__(self, database):
        self.database = database
        self.ring = []
        self._firewalls = {}

    async def _open(self, name, firewall, config):
        node = Node(f"{name}@127.0.0.1:0", cookie=COOKIE, config=config, network=firewall, database=self.database.url)
        self.database.nodes.append(await node.open())
        return node

    async def stranger(self, app, ring="shop", config=QUICK):
        """Start a member with the name "a" that no other member ever hears of."""
        node = await self._open("a", Firewall(lambda _: False), config)
        await node.ring.join(ring, alone=True, wait=False)
        app(node)
        return node

    async def form(self, names, app, config=QUICK):
        """Start members that form one ring."""
        for name in names:
            self._firewalls[name] = Firewall(lambda _: True)
            node = await self._open(name, self._firewalls[name], config)
            app(node)
            await node.ring.join("shop", [member.id.address for member in self.ring], alone=True)
            self.ring.append(node)
        await self.heal()
        return self.ring

    async def split(self, *sides):
        """Cut the ring, and wait until each member has noticed."""
        for side in sides:
            ports = {node.id.port for node in self.ring if node.id.name in side}
            for name in side:
                self._firewalls[name].allows = ports.__contains__
                self._firewalls[name].enforce()
        await eventually(lambda: all(sorted(m.name for m in node.ring.alive) in sides for node in self.ring))

    def reconnect(self):
        for firewall in self._firewalls.values():
            firewall.allows = lambda _: True

    async def heal(self):
        self.reconnect()
        await eventually(lambda: all(len(node.ring.alive) == len(self.ring) for node in self.ring))
