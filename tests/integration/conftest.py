"""Lets a test choose between TCP and virtual time by its marker alone."""

from collections.abc import Iterator
from functools import cache

import pytest

from clusterkit.testing.network import World


@pytest.fixture(autouse=True)
def simulated_loopback(request: pytest.FixtureRequest) -> Iterator[None]:
    """In a simulation, let the nodes and clients that would use TCP meet on one simulated host."""
    with pytest.MonkeyPatch.context() as patch:
        if request.node.get_closest_marker("simulation"):
            network = cache(lambda _tls: World().network("here"))
            for module in ("clusterkit.node.settings.node", "clusterkit.node.admin.client"):
                patch.setattr(f"{module}.TcpNetwork", network)
        yield
