"""Seed discovery: parsing seeds, resolving them to addresses, reporting failures, and environment variables."""

import asyncio
import socket
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest

from clusterkit.core.gossip.discovery import (
    MAX_SEED_ADDRESSES,
    FoundSeeds,
    Seed,
    check_seeds,
    find_addresses,
    parse_seed,
    read_ring,
    read_seeds,
)
from clusterkit.core.gossip.seed_table import SeedAddress
from clusterkit.errors import AddressError, ConfigError
from clusterkit.testing.loop import SimulatedEnvironment, SimulationLoop, running_simulation

DNS = "dns+tcp://members.example:7022"


# -- how seeds are written


@pytest.mark.parametrize(
    ("text", "seed"),
    [
        ("127.0.0.1:7022", (None, "127.0.0.1", 7022, False)),
        ("a@web-1.example:7022", ("a", "web-1.example", 7022, False)),
        ("[::1]:7022", (None, "::1", 7022, False)),
        ("a@[fe80::1%eth0]:7022", ("a", "fe80::1%eth0", 7022, False)),
        (DNS, (None, "members.example", 7022, True)),
        ("dns+tcp://[::1]:1", (None, "::1", 1, True)),
    ],
)
def test_valid_seed_is_parsed(text: str, seed: tuple[Any, ...]) -> None:
    assert parse_seed(text) == Seed(text, *seed)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "no port"),
        ("members.example", "no port; write host:port"),
        ("::1:7022", "goes in brackets"),
        ("a b@h:1", "' ' in it"),
        ("h:0", "port 0 cannot be dialled"),
        ("a@h:0", "port 0 cannot be dialled"),
        ("dns+tcp://members.example", "no port"),
        ("dns+tcp://members.example:0", "port 0 cannot"),
        ("dns+tcp://members.example:7022/", "port '7022/' is not a number"),
        ("dns+tcp://a@members.example:7022", "host 'a@members.example' is neither"),
        ("dns+tcp://", "no port"),
        ("tcp://h:1", "unknown scheme; use host:port, or dns\\+tcp://host:port"),
        ("dns+srv://h:1", "unknown scheme"),
        ("a@tcp://h:1", "unknown scheme"),
    ],
)
def test_a_bad_seed_is_refused_and_the_error_shows_it(text: str, says: str) -> None:
    with pytest.raises(AddressError, match=says) as caught:
        parse_seed(text)
    assert repr(text) in str(caught.value)


@pytest.mark.parametrize("value", [None, 7022, b"127.0.0.1:7022", ("127.0.0.1", 7022)])
def test_non_string_seed_is_rejected(value: Any) -> None:
    with pytest.raises(ConfigError, match=f"a seed must be a str .*not {type(value).__name__}"):
        parse_seed(value)


def test_check_seeds_rejects_invalid_input_at_once() -> None:
    for seeds, says in (
        ("127.0.0.1:7022", r"not one str: \['127.0.0.1:7022'\]"),
        (b"127.0.0.1:7022", "not one bytes"),
        (7022, "or a callable that returns one, not 7022"),
        (None, "not None"),
        (["127.0.0.1:7022", "nonsense"], "'nonsense': no port"),
    ):
        with pytest.raises(ConfigError, match=says):
            check_seeds(seeds)  # type: ignore[arg-type]


def test_check_seeds_returns_valid_seeds_without_calling_a_callable() -> None:
    def ask() -> list[str]:
        raise AssertionError

    assert check_seeds(iter(["h:1", DNS])) == ("h:1", DNS)
    assert check_seeds(()) == ()
    assert check_seeds(ask) is ask


def test_dns_seed_is_shown_with_its_resolved_address() -> None:
    assert SeedAddress("a@h:1", "a", "h", 1).shown == "a@h:1"
    assert SeedAddress(DNS, None, "fd00::1", 7022).shown == f"{DNS} ([fd00::1]:7022)"


# -- resolving seeds


def where(found: FoundSeeds) -> list[tuple[str | None, str, int]]:
    return [address[1:] for address in found.addresses]


async def test_a_list_needs_no_resolver() -> None:
    found = await find_addresses(["a@no.such.host:1", "[::1]:2"])
    assert found == FoundSeeds(
        (SeedAddress("a@no.such.host:1", "a", "no.such.host", 1), SeedAddress("[::1]:2", None, "::1", 2))
    )


async def test_empty_seeds_give_no_addresses() -> None:
    assert await find_addresses(()) == await find_addresses(list) == FoundSeeds()


@pytest.mark.simulation
async def test_dns_seed_resolves_to_all_ipv4_and_ipv6_addresses() -> None:
    running_simulation().environment.hosts["members.example"] = ["10.0.0.1", "fd00::1", "fe80::1%eth0"]
    found = await find_addresses([DNS])
    assert found.addresses == (
        SeedAddress(DNS, None, "10.0.0.1", 7022),
        SeedAddress(DNS, None, "fd00::1", 7022),
        SeedAddress(DNS, None, "fe80::1%eth0", 7022),
    )


@pytest.mark.simulation
async def test_a_name_is_resolved_anew_at_each_try() -> None:
    hosts = running_simulation().environment.hosts
    seen = []
    for addresses in (["10.0.0.1"], ["10.0.0.2", "10.0.0.3"], ["10.0.0.1"]):
        hosts["members.example"] = addresses
        seen.append([address.host for address in (await find_addresses([DNS])).addresses])
    assert seen == [["10.0.0.1"], ["10.0.0.2", "10.0.0.3"], ["10.0.0.1"]]


@pytest.mark.simulation
async def test_duplicates_collapse_and_the_order_is_that_of_the_seeds() -> None:
    hosts = running_simulation().environment.hosts
    hosts["members.example"] = ["10.0.0.1", "10.0.0.2", "10.0.0.1"]
    hosts["others.example"] = ["10.0.0.2", "10.0.0.3"]
    found = await find_addresses(
        ["10.0.0.9:1", DNS, "dns+tcp://others.example:7022", "10.0.0.1:7022", "10.0.0.9:1", DNS]
    )
    assert where(found) == [
        (None, "10.0.0.9", 1),
        (None, "10.0.0.1", 7022),
        (None, "10.0.0.2", 7022),
        (None, "10.0.0.3", 7022),
    ]
    assert not found.failed


async def test_same_address_with_different_node_names_is_not_deduplicated() -> None:
    assert where(await find_addresses(["a@h:1", "b@h:1", "h:1"])) == [("a", "h", 1), ("b", "h", 1), (None, "h", 1)]


@pytest.mark.simulation
async def test_unresolvable_name_does_not_affect_other_seeds() -> None:
    hosts = running_simulation().environment.hosts
    hosts |= {"members.example": ["10.0.0.1"], "empty.example": []}
    gone, empty = "dns+tcp://gone.example:1", "dns+tcp://empty.example:1"
    found = await find_addresses([gone, "10.0.0.9:1", empty, DNS])
    assert where(found) == [(None, "10.0.0.9", 1), (None, "10.0.0.1", 7022)]
    assert found.failed == {
        gone: "'gone.example' does not resolve: unknown host 'gone.example' in the simulation",
        empty: "'empty.example' has no address",
    }


class SlowResolver(SimulatedEnvironment):
    """Resolves each name after the given delay."""

    def __init__(self, loop: SimulationLoop, delays: dict[str, float]) -> None:
        super().__init__(1, loop.time)
        self.delays = delays

    async def resolve(self, host: str, port: int) -> list[tuple[str, int]]:
        await asyncio.sleep(self.delays[host])
        return [(f"10.0.0.{len(host)}", port)]


@pytest.mark.simulation
async def test_names_are_resolved_concurrently_and_a_slow_lookup_times_out() -> None:
    loop = running_simulation()
    loop.environment = SlowResolver(loop, {"a": 4.0, "bb": 1e6, "ccc": 4.5})
    found = await find_addresses(["dns+tcp://a:1", "dns+tcp://bb:1", "dns+tcp://ccc:1"])
    assert loop.time() == pytest.approx(5.0)
    assert [address.host for address in found.addresses] == ["10.0.0.1", "10.0.0.3"]
    assert found.failed == {"dns+tcp://bb:1": "'bb' was not resolved in 5 s"}


@pytest.mark.simulation
async def test_addresses_beyond_the_limit_are_reported_as_failed() -> None:
    addresses = [f"10.0.{n >> 8}.{n & 255}" for n in range(MAX_SEED_ADDRESSES + 1)]
    running_simulation().environment.hosts["members.example"] = addresses
    found = await find_addresses([DNS, f"{addresses[0]}:7022", "10.9.9.9:1"])
    assert [address.host for address in found.addresses] == addresses[:MAX_SEED_ADDRESSES]
    assert found.failed == dict.fromkeys(
        (DNS, "10.9.9.9:1"), f"more than {MAX_SEED_ADDRESSES} addresses: the rest is not dialled"
    )


async def test_localhost_is_resolved_by_the_system_resolver() -> None:
    expected = {str(each[4][0]) for each in socket.getaddrinfo("localhost", 7022, type=socket.SOCK_STREAM)}
    found = await find_addresses(["dns+tcp://localhost:7022"])
    assert {address.host for address in found.addresses} == expected
    assert expected & {"127.0.0.1", "::1"}
    assert not found.failed


async def test_invalid_host_name_is_reported_as_failed() -> None:
    seed = f"dns+tcp://{'x' * 80}.example:1"
    found = await find_addresses([seed])
    assert not found.addresses
    assert found.failed == {
        seed: f"'{'x' * 80}.example' does not resolve: '{'x' * 80}.example' is not a valid host name"
    }


# -- the callable


async def _later(seeds: Iterable[str]) -> Iterable[str]:
    await asyncio.sleep(0)
    return seeds


@pytest.mark.parametrize(
    "ask",
    [
        pytest.param(lambda: ["h:1", "a@h:2"], id="a list"),
        pytest.param(lambda: (each for each in ("h:1", "a@h:2")), id="a generator"),
        pytest.param(lambda: _later(("h:1", "a@h:2")), id="a coroutine"),
    ],
)
async def test_seeds_callable_provides_the_addresses(ask: Callable[[], Any]) -> None:
    assert where(await find_addresses(ask)) == [(None, "h", 1), ("a", "h", 2)]


async def test_seeds_callable_is_called_on_every_attempt() -> None:
    answers = iter([["h:1"], [], ["h:2"]])
    assert [where(await find_addresses(lambda: next(answers))) for _ in range(3)] == [
        [(None, "h", 1)],
        [],
        [(None, "h", 2)],
    ]


def _raising(error: BaseException) -> Callable[[], Any]:
    def ask() -> list[str]:
        raise error

    return ask


async def _cancelled() -> list[str]:
    raise asyncio.CancelledError


def _broken() -> Iterator[str]:
    yield "h:1"
    raise KeyError("page 2")


@pytest.mark.parametrize(
    ("ask", "why"),
    [
        (_raising(ValueError("no token")), "raised ValueError: no token"),
        (_raising(KeyError()), "raised KeyError"),
        (_raising(TimeoutError("too slow")), "raised TimeoutError: too slow"),
        (_raising(StopIteration()), "raised RuntimeError: coroutine raised StopIteration"),
        (_broken, "raised KeyError: 'page 2'"),
        (_cancelled, "it awaited something that was cancelled"),
        (lambda: "h:1", "seeds must be a list of addresses, not one str: ['h:1']"),
        (lambda: None, "seeds must be a list of addresses, or a callable that returns one, not None"),
    ],
)
async def test_failing_seeds_callable_is_reported_as_failed(ask: Callable[[], Any], why: str) -> None:
    assert await find_addresses(ask) == FoundSeeds(failed={"seeds()": why})


@pytest.mark.simulation
async def test_hanging_seeds_callable_times_out() -> None:
    assert await find_addresses(asyncio.Event().wait, timeout=2.5) == FoundSeeds(  # type: ignore[arg-type]
        failed={"seeds()": "no answer in 2.5 s"}
    )
    assert running_simulation().time() == pytest.approx(2.5)


async def test_invalid_seed_from_a_callable_does_not_affect_valid_seeds() -> None:
    found = await find_addresses(lambda: ["h:1", "nonsense", 7, "h:2"])  # type: ignore[list-item]
    assert where(found) == [(None, "h", 1), (None, "h", 2)]
    assert found.failed == {
        "nonsense": "address 'nonsense': no port; write host:port, as 127.0.0.1:7022",
        "7": "a seed must be a str like '127.0.0.1:7022', not int: 7",
    }


@pytest.mark.simulation
@pytest.mark.parametrize("seeds", [asyncio.Event().wait, ["dns+tcp://a:1"]])
async def test_find_addresses_can_be_cancelled(seeds: Any) -> None:
    loop = running_simulation()
    loop.environment = SlowResolver(loop, {"a": 1e6})
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1.0):
            await find_addresses(seeds)
    assert loop.time() == pytest.approx(1.0)


# -- the environment's variables

ALL = {"CLUSTERKIT_RING": "demo", "CLUSTERKIT_SEEDS": f" h:1 ,b@[fd00::1]:2,, {DNS},"}


def read(environ: dict[str, str]) -> tuple[str | None, tuple[str, ...]]:
    return read_ring(environ), read_seeds(environ)


def test_the_variables_are_read() -> None:
    assert read(ALL) == ("demo", ("h:1", "b@[fd00::1]:2", DNS))


def test_unset_or_empty_variables_give_the_defaults() -> None:
    assert read({}) == read({"CLUSTERKIT_SEEDS": " , ", "CLUSTERKIT_RING": " "}) == (None, ())


@pytest.mark.parametrize(
    ("name", "value", "kind", "says"),
    [
        ("CLUSTERKIT_RING", "a ring", ConfigError, "ring id 'a ring' has ' ' in it"),
        ("CLUSTERKIT_SEEDS", "h:1,h:0", AddressError, "'h:0': port 0 cannot be dialled"),
    ],
)
def test_error_for_an_invalid_value_names_the_variable(
    name: str, value: str, kind: type[ConfigError], says: str
) -> None:
    with pytest.raises(kind, match=f"^{name}: .*{says}") as caught:
        read(ALL | {name: value})
    assert type(caught.value) is kind
