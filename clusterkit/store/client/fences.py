"""Lists the fences of the ring's stores: the highest token that each store has seen for each lock."""

from collections.abc import Awaitable, Callable

from clusterkit.store.client.pages import Page, Scope
from clusterkit.store.client.places import key_places
from clusterkit.store.protocol.fencing import MARK, NamedToken
from clusterkit.store.protocol.operations import KeyOperation, Outcome


async def read_fences(
    read_page: Callable[[Scope, str, float | None], Awaitable[Page]],
    do: Callable[[KeyOperation, float | None], Awaitable[Outcome]],
    copies: int,
    after: str,
    timeout: float | None,
) -> list[NamedToken]:
    """Implement `Backend.fences` from the marks of all partitions; see `clusterkit.store.protocol.fencing`."""
    tokens: dict[str, int] = {}
    last = MARK + after
    while last and not tokens:
        page = await read_page(Scope(copies, MARK), last, timeout)
        found = [(update.key, update.packed) for update in page.updates]
        if last := page.last:
            # The page may end among the marks of one lock. The partition of the lock's name has seen all of its tokens.
            store, _, lock = last.removeprefix(MARK).partition("\0")
            outcome = await do(KeyOperation("get", key_places(store, copies)(lock)[1], last), timeout)
            found.append((last, outcome[1]))
        for mark, packed in found:
            if packed is not None:
                tokens[mark] = max(tokens.get(mark, 0), int(packed))
    return [(mark.removeprefix(MARK), token) for mark, token in tokens.items()]
