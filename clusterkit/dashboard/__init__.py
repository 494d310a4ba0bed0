"""A web page that shows a cluster: ``app.mount("/cluster", clusterkit.dashboard.app(authorize=is_admin))``.

The page in ``static/`` polls `clusterkit.dashboard.server`, which answers from the requests in `clusterkit.node.admin`.
Read `clusterkit.dashboard.server`, `clusterkit.dashboard.views` and `clusterkit.dashboard.readings` first.
docs/operations/dashboard.md shows how to use it.
"""

from clusterkit.dashboard.application import app as app
