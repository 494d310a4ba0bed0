"""With default settings and real sockets, a 20 MB array is sent according to the handler's annotations."""

from dataclasses import dataclass

import numpy as np
import pytest
from numpy.typing import NDArray

from clusterkit import GenServer, call
from clusterkit.core.values.codecs.singles import marked_array
from tests.conftest import NodeFactory


@dataclass
class Picture:
    name: str
    pixels: NDArray[np.int32]


class Darkroom(GenServer):
    @call(timeout=60.0)
    async def brighten(self, picture: Picture) -> NDArray[np.int32]:
        picture.pixels += 1
        return picture.pixels


async def test_a_large_array_works_as_a_remote_argument_and_result(start_node: NodeFactory) -> None:
    a = await start_node("a")
    b = await start_node("b", seeds=(a,))
    await a.start(Darkroom(), name="darkroom")
    pixels = np.arange(5_000_000, dtype=np.int32).reshape(2_000, -1)
    result = await b.ref(Darkroom, "darkroom", on="a").call(Darkroom.brighten, Picture("cat", pixels))
    assert np.array_equal(result, pixels + 1)


@pytest.mark.parametrize("kind", ["<f8", "datetime64[s]", "U2"])
@pytest.mark.parametrize("order", ["C", "F"])
def test_a_long_array_is_packed_like_a_short_one(kind: str, order: str) -> None:
    array = (np.arange(600_000) % 97).astype(kind).reshape((600, 1_000), order=order)
    assert marked_array(array).value[2] == array.tobytes()
