"""Metrics of nodes for Prometheus: on a port of their own, as a route of a web application, or in a registry.

::

    import clusterkit.metrics

    clusterkit.metrics.serve(node, port=9400)                   # http://127.0.0.1:9400/metrics, until the node closes
    app.add_route("/metrics", clusterkit.metrics.app(node))     # Starlette or FastAPI
    REGISTRY.register(clusterkit.metrics.NodeCollector(node))   # alongside your own metrics

It needs the extra ``metrics``. docs/reference/metrics.md lists the metrics; dashboard.json in this folder shows them
in Grafana, and alerts.yml has alerts for Prometheus.

To read the code, start with `collector`, which reads a node, and then `serving`.
"""

from clusterkit.metrics.collector import NodeCollector as NodeCollector
from clusterkit.metrics.serving import Endpoint as Endpoint
from clusterkit.metrics.serving import MetricsApp as MetricsApp
from clusterkit.metrics.serving import app as app
from clusterkit.metrics.serving import serve as serve
