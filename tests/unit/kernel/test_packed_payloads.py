"""A member passes on the packed arguments of a client, and gets the reply packed, wherever the actor runs."""

from decimal import Decimal

import pytest

from clusterkit import GenServer, Node, call
from clusterkit.core.kernel.address import Address
from clusterkit.core.values.payload import Packed, decode, encode

COOKIE = "a cookie for packed payloads"


class Till(GenServer):
    @call
    async def double(self, price: Decimal) -> Decimal:
        return 2 * price


@pytest.mark.parametrize("is_local", [True, False])
async def test_a_packed_call_has_a_packed_reply(is_local):
    signature = Till.__handlers__["double"].signature
    async with Node("a@127.0.0.1:0", cookie=COOKIE) as a, Node("b@127.0.0.1:0", cookie=COOKIE) as b:
        await a.ring.join("shop")
        await b.ring.join("shop", [str(a.id)])
        await a.start(Till(), name="till")
        sender, address = (a, Address(None, "till")) if is_local else (b, Address(a.id, "till"))
        args = Packed(encode((Decimal("1.10"),), "args", signature.arguments))
        reply = await sender.kernel.call(address, "double", args, Packed(encode({})), 30.0)
    assert decode(reply, "reply", signature.result) == Decimal("2.20")
