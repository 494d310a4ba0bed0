"""Hash rings compatible with libketama and its clients, point by point.

libketama (Richard Jones, last.fm, 2007) hashes ``server-0``, ``server-1`` ... with
MD5 and reads each digest as four little-endian 32-bit points. The servers have 40
digests each on average, in proportion to their memory: ``floor(share * 40 * servers)``. In libketama a
key belongs to the first point *not below* its hash. In `HashRing` it belongs to the first point *above* its token, so
the token of a key is its hash minus one.

Use this module to take over keys from such a client, but not for a new ring. 32-bit points collide, and MD5 is not
allowed everywhere. Also, a server's points depend on its share of the total, so any change of memory moves the points
of unrelated servers.
"""

from collections.abc import Mapping
from hashlib import md5
from struct import Struct, pack, unpack

from clusterkit.errors import ConfigError
from clusterkit.hashring.ring import HashRing
from clusterkit.hashring.tokens import Key, TokenScheme, key_bytes

DIGESTS_PER_SERVER = 40
_SPACE = 1 << 32
_FOUR_POINTS = Struct("<4I").unpack
_FIRST_POINT = Struct("<I").unpack_from


def ketama_hash(key: Key) -> int:
    """Return libketama's 32-bit hash of a key.

    >>> ketama_hash("test")
    3446378249
    """
    value: int = _FIRST_POINT(md5(key_bytes(key), usedforsecurity=False).digest())[0]
    return value


def _key_token(key: Key) -> int:
    return (ketama_hash(key) - 1) % _SPACE


def _server_points(server: str, digests: int) -> list[int]:
    points: list[int] = []
    for number in range(digests):
        points += _FOUR_POINTS(md5(f"{server}-{number}".encode(), usedforsecurity=False).digest())
    return points


KETAMA = TokenScheme("ketama", 32, _key_token, _server_points)
"""One unit of weight is one digest, four points: servers of equal size have weight 40."""


def ketama_ring(servers: Mapping[str, int]) -> HashRing[str]:
    """Build the ring that libketama builds from servers and their memory, in any unit.

    A server whose share is below a fortieth of the mean gets no points in libketama, and
    is left out of the ring. Raises `ConfigError` if a memory is not a positive int, or if one
    server would get more than 1000 digests.

    >>> ring = ketama_ring({"127.0.0.1:11211": 600, "127.0.0.1:11212": 400})
    >>> ring.size, ring.find("test")
    (320, '127.0.0.1:11211')
    """
    if any(type(memory) is not int or memory < 1 for memory in servers.values()):
        raise ConfigError(f"memory must be a positive int for every server: {dict(servers)!r:.200}")
    total = sum(servers.values())
    digests = {server: _digests(memory, total, len(servers)) for server, memory in servers.items()}
    return HashRing({server: count for server, count in digests.items() if count}, tokens=KETAMA)


def _digests(memory: int, total: int, servers: int) -> int:
    # The reference computes the share as a C float, and its rounding affects the result.
    return int(_as_float32(_as_float32(_as_float32(memory) / _as_float32(total)) * DIGESTS_PER_SERVER * servers))


def _as_float32(value: float) -> float:
    rounded: float = unpack("f", pack("f", value))[0]
    return rounded
