"""A cookie with a trailing line end matches the same cookie without it, and a peer that does not normalize it."""

import pytest

from clusterkit.core.wire.proof import prepare_cookies
from tests.unit.transport.linked_transports import Floor, Stage

pytestmark = pytest.mark.simulation(seed=7)

TEXT = "a cookie of the transport's tests"
SAVED = TEXT + "\r\n"
PLAIN_KEY, KEY_AS_GIVEN = prepare_cookies(SAVED)


def unnormalized(floor: Floor) -> Floor:
    """Let a node take the bytes as they were given and nothing else."""
    floor.links.set_keys((KEY_AS_GIVEN,))
    return floor


@pytest.mark.parametrize("dialling", [SAVED, TEXT])
async def test_cookie_matches_with_or_without_a_trailing_line_end(dialling: str) -> None:
    async with Stage() as stage:
        a = await stage.floor("a", cookie=dialling)
        b = await stage.floor("b", cookie=TEXT if dialling == SAVED else SAVED)
        await a.open_to(b)
        assert a.links.counters["cookie_mismatch"] == 0


@pytest.mark.parametrize("new_dials", [True, False])
async def test_a_peer_that_uses_the_same_text_as_given_matches(new_dials: bool) -> None:
    async with Stage() as stage:
        new, old = await stage.floor("new", cookie=SAVED), unnormalized(await stage.floor("old"))
        await (new.open_to(old) if new_dials else old.open_to(new))
        assert new.links.counters["cookie_mismatch"] == old.links.counters["cookie_mismatch"] == 0


async def test_only_forms_of_the_first_cookie_are_tried() -> None:
    async with Stage() as stage:
        a, b = await stage.floor("a", cookie=["another cookie, 1234\n", SAVED]), await stage.floor("b", cookie=TEXT)
        with pytest.raises(PermissionError):
            await a.links.dial_seed(b.network.host, b.port)
        assert a.links.counters["cookie_mismatch"] == 1
