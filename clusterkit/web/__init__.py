"""Web applications whose workers are nodes: ``FastAPI(lifespan=clusterkit.web.lifespan("chat"))``.

For any ASGI framework and server; this package needs none of them. docs/guides/web.md shows how to use it.

To read the code, start with `application`, then `sse` and `websocket`.
"""

from clusterkit.web.application import NodeMiddleware as NodeMiddleware
from clusterkit.web.application import lifespan as lifespan
from clusterkit.web.application import ready as ready
from clusterkit.web.sse import SSE_HEADERS as SSE_HEADERS
from clusterkit.web.sse import event_stream as event_stream
from clusterkit.web.websocket import until_one_ends as until_one_ends
