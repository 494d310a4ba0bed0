"""Certificates from an intermediate authority: the chain that each side sends, and what the other trusts."""

import asyncio
import ssl
from pathlib import Path

import pytest
import trustme

from clusterkit import TLS, Config, Node
from clusterkit.errors import JoinError

COOKIE = "the cookie of the chains"
ROOT = trustme.CA()
ISSUER, OTHER_ISSUER = ROOT.create_child_ca(), ROOT.create_child_ca()


def tls(folder: Path, issuer: trustme.CA, name: str, *trusted: trustme.CA, chain: bool = True) -> TLS:
    own = issuer.issue_cert(name)
    sent = own.cert_chain_pems if chain else own.cert_chain_pems[:1]
    paths = [folder / f"{name}-{kind}.pem" for kind in ("certificate", "key", "authority")]
    contents = [b"".join(each.bytes() for each in sent), own.private_key_pem.bytes()]
    contents.append(b"".join(each.cert_pem.bytes() for each in trusted))
    for path, content in zip(paths, contents, strict=True):
        path.touch(0o600)
        path.write_bytes(content)
    return TLS.from_files(*paths)


async def meet(one: TLS, other: TLS) -> None:
    """Join two nodes, each of which checks the other's certificate."""
    async with (
        Node("a@127.0.0.1:0", cookie=COOKIE, tls=one, config=Config(drain_timeout=1.0)) as a,
        Node("b@127.0.0.1:0", cookie=COOKIE, tls=other, config=Config(drain_timeout=1.0)) as b,
    ):
        await a.ring.join("test")
        await b.ring.join("test", [a.id.address], timeout=20)
        assert {node.name for node in b.ring.nodes} == {"a", "b"}


async def test_a_root_is_trusted_and_each_side_sends_its_intermediate_authority(tmp_path: Path) -> None:
    await meet(tls(tmp_path, ISSUER, "a", ROOT), tls(tmp_path, OTHER_ISSUER, "b", ROOT))


@pytest.mark.parametrize("chain", [True, False])
async def test_an_intermediate_authority_can_be_trusted_without_its_root(tmp_path: Path, chain: bool) -> None:
    await meet(tls(tmp_path, ISSUER, "a", ISSUER, chain=chain), tls(tmp_path, ISSUER, "b", ISSUER, chain=chain))


@pytest.mark.parametrize(
    ("issuer", "trusted", "chain"),
    [(ISSUER, ROOT, False), (OTHER_ISSUER, ISSUER, True)],
    ids=["the chain is missing", "another intermediate authority"],
)
async def test_a_certificate_without_a_chain_to_a_trusted_authority_is_refused(
    tmp_path: Path, issuer: trustme.CA, trusted: trustme.CA, chain: bool
) -> None:
    one, other = tls(tmp_path, ISSUER, "a", trusted), tls(tmp_path, issuer, "b", ROOT, chain=chain)
    async with Node("a@127.0.0.1:0", cookie=COOKIE, tls=one) as a, Node("b@127.0.0.1:0", cookie=COOKIE, tls=other) as b:
        await a.ring.join("test")
        seeds, said = [a.id.address], "(no answer)"
        async with asyncio.timeout(60):
            while "(no answer)" in said:
                with pytest.raises((JoinError, ssl.SSLError)) as caught:
                    await b.ring.join("test", seeds, timeout=0.2)
                seeds, said = [], str(caught.value)  # the seed is still dialled
        assert "TLS" in said
