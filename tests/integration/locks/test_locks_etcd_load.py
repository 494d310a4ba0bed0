"""Locks in etcd during a burst, by name beside busy threads or a silent address, and without the gateway."""

import asyncio
import json
import ssl
import sys
from contextlib import aclosing
from types import SimpleNamespace

import pytest
import trustme

from clusterkit import Config, ConfigError, Node, NoQuorum
from clusterkit.services.locks import etcd_transport
from clusterkit.services.locks.etcd import _AT_ONCE, EtcdRegisters
from clusterkit.services.locks.etcd_gateway import EtcdGateway
from clusterkit.services.locks.session import register_of
from clusterkit.testing.ports import hold_port
from tests.conftest import COOKIE
from tests.support.etcd import TIMEOUT, run_etcd, run_members
from tests.support.names import SILENT, busy_threads, set_records, silent_address

pytestmark = pytest.mark.slow

PATIENT = {"call_timeout": TIMEOUT * 2, "lock_lease": 600.0, "watchdog": None}


@pytest.fixture
async def etcd(tmp_path):
    async with run_etcd(tmp_path) as address:
        yield address


@pytest.fixture
def requests(monkeypatch):
    """Count the requests under way. Those about ``order`` keys stop at ``gate``, which has one permit for each."""
    post, state = EtcdGateway.post, SimpleNamespace(now=0, peak=0, gate=None)

    async def counted(gateway, method, body):
        state.now += 1
        state.peak = max(state.peak, state.now)
        try:
            if state.gate is not None and "L2NsdXN0ZXJraXQvb3Jk" in json.dumps(body):  # /clusterkit/ord
                await state.gate.acquire()
            return await post(gateway, method, body)
        finally:
            state.now -= 1

    monkeypatch.setattr(EtcdGateway, "post", counted)
    return state


async def read_with(**settings):
    async with aclosing(EtcdRegisters(Config(**PATIENT, **settings))) as registers:
        return await registers.read("report")


async def test_a_burst_of_500_locks_reaches_httpx_a_few_at_a_time(etcd, requests):
    async with Node("a@127.0.0.1:0", cookie=COOKIE, config=Config(etcd=etcd, **PATIENT)) as node:
        await node.ring.join("test", ())

        async def ship(order):
            async with node.lock(f"order:{order}"):
                pass

        async with node.lock("report") as held:
            await asyncio.gather(*map(ship, range(500)))
            held.check()
    assert _AT_ONCE <= requests.peak <= _AT_ONCE + 4  # the session and the lease take no turn


async def test_a_burst_as_the_first_use_is_limited_too(etcd, requests):
    async with aclosing(EtcdRegisters(Config(etcd=etcd, **PATIENT))) as registers:
        await asyncio.gather(*(registers.read(f"order:{number}") for number in range(200)))
    assert requests.peak <= _AT_ONCE


async def test_a_renewal_waits_for_no_turn_and_a_release_not_for_the_whole_burst(etcd, requests):
    async with aclosing(EtcdRegisters(Config(etcd=etcd, **PATIENT))) as registers, asyncio.timeout(TIMEOUT):
        free = await registers.read(register_of("a"))
        _, held = await registers.change("report", await registers.read("report"), b"held", durable=True)
        requests.gate = asyncio.Semaphore(0)
        burst = asyncio.gather(*(registers.change(f"order:{n}", free, b"held", durable=True) for n in range(100)))
        while requests.now < _AT_ONCE:
            await asyncio.sleep(0)

        assert (await registers.change(register_of("a"), free, b"alive", durable=False))[0]
        release = asyncio.create_task(registers.change("report", held, b"handed over", durable=True))
        await asyncio.sleep(0)
        for _ in range(_AT_ONCE):
            requests.gate.release()
        assert (await release)[0]

        for _ in range(100):
            requests.gate.release()
        await burst


async def test_only_the_wait_for_a_turn_is_limited(etcd, requests):
    async with aclosing(EtcdRegisters(Config(etcd=etcd, **PATIENT))) as registers:
        await registers.identify()
        registers._timeout, requests.gate = 0.01, asyncio.Semaphore(0)
        sent = asyncio.gather(*(registers.read(f"order:{number}") for number in range(_AT_ONCE)))
        while requests.now < _AT_ONCE:
            await asyncio.sleep(0)
        with pytest.raises(NoQuorum, match=etcd):
            await asyncio.wait_for(registers.read("report"), TIMEOUT)
        for _ in range(_AT_ONCE):
            requests.gate.release()
        await sent


@pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2")
@pytest.mark.parametrize("first", [SILENT, "127.0.0.3"], ids=["silent", "refusing"])
async def test_etcd_is_reached_at_its_second_address_while_the_default_threads_are_busy(etcd, monkeypatch, first):
    set_records(monkeypatch, "etcd.test", lambda: [first, "127.0.0.1"])
    with silent_address(int(etcd.rpartition(":")[2])):
        async with busy_threads(), asyncio.timeout(TIMEOUT):
            assert await read_with(etcd=etcd.replace("127.0.0.1", "etcd.test"))


async def test_a_connection_that_loses_the_race_is_closed(monkeypatch):
    streams, both = [], asyncio.Barrier(2)

    async def connect(_backend, address, *_):
        streams.append(stream := SimpleNamespace(is_closed=False))
        stream.aclose = lambda: asyncio.sleep(0, setattr(stream, "is_closed", True))
        await both.wait()
        return stream

    set_records(monkeypatch, "etcd.test", lambda: ["127.0.0.1", SILENT])
    monkeypatch.setattr(etcd_transport.httpcore.AnyIOBackend, "connect_tcp", connect)
    winner = await etcd_transport._Network().connect_tcp("etcd.test", 1)
    assert [stream.is_closed for stream in streams] == [stream is not winner for stream in streams]


async def test_tls_checks_the_name_and_no_proxy_is_used(tmp_path, monkeypatch):
    ca, authority, own = trustme.CA(), tmp_path / "ca.pem", tmp_path / "server.pem"
    ca.cert_pem.write_to_path(authority)
    ca.issue_cert("etcd.test", "127.0.0.1").private_key_and_cert_chain_pem.write_to_path(own)
    for name in ("etcd.test", "other.test"):
        set_records(monkeypatch, name, lambda: ["127.0.0.1"])
    options = {"cert-file": own, "key-file": own}
    async with run_members(tmp_path, options=options, tls=ssl.create_default_context(cafile=authority)) as [member]:
        with hold_port() as closed:
            monkeypatch.setenv("HTTPS_PROXY", f"http://127.0.0.1:{closed.getsockname()[1]}")
            assert await read_with(etcd=member.address.replace("127.0.0.1", "etcd.test"), etcd_ca=authority)
            with pytest.raises(ConfigError, match="not trusted.*other.test"):
                await read_with(etcd=member.address.replace("127.0.0.1", "other.test"), etcd_ca=authority)


async def test_an_etcd_without_its_gateway_names_the_setting(tmp_path):
    async with run_members(tmp_path, options={"enable-grpc-gateway": "false"}) as [member]:
        with pytest.raises(ConfigError, match="enable-grpc-gateway: true"):
            await read_with(etcd=member.address)
