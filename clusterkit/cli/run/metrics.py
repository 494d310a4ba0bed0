"""``--metrics HOST:PORT``: a node that serves its metrics to Prometheus."""

from clusterkit.cli.ask.failure import usage
from clusterkit.cli.run.packages import check_packages
from clusterkit.core.identity import parse_host_port
from clusterkit.errors import ClusterError
from clusterkit.node import Node


def read_metrics(text: str | None) -> tuple[str, int] | None:
    """Read ``HOST:PORT`` of ``--metrics``, and check that its package is installed; raises `Failure`."""
    if text is None:
        return None
    try:
        address = parse_host_port(text)
    except ClusterError as error:
        raise usage(f"--metrics {text}: {error}", "for example 127.0.0.1:9400; port 0 chooses a free one") from None
    check_packages("--metrics", {"prometheus_client": "prometheus-client"})
    return address


def serve_metrics(node: Node, host: str, port: int) -> str:
    """Serve the metrics of a node until it closes, and return their address. Raises `ListenError`."""
    from clusterkit.metrics import serve  # noqa: PLC0415 - the extra may be missing, and is not needed without --metrics

    return serve(node, host=host, port=port).url
