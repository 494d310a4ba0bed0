"""Back ends that let other libraries use clusterkit instead of Redis: see docs/start/redis.md.

Each of `channels`, `django`, `limits` and `socketio` imports its library, and has an extra of the same name. They are built
on stores and topics only, and run on the background loop of `clusterkit.sync`. `opentelemetry` adds spans
(docs/operations/tracing.md), and `celery` gives jobs the methods of Celery's tasks (docs/start/celery.md).

A process that is not yet a member raises `NodeDown` if members may be running but none answers. That applies to the
``seeds``, to a member on this machine after `Config.call_timeout`, and with ``discovery="database"`` to the members
that PostgreSQL lists, where a killed member stays for a while. The process joins instead if one of these servers is
running in it: gunicorn, uvicorn, uWSGI, Daphne, Hypercorn, Granian, Waitress, Cheroot, Sanic, aiohttp, mod_wsgi, or the
development server of Django or Flask.

Read `clusterkit.contrib.access` first, which decides whether a process is a member or a client. `broadcast` and `pieces`
carry values of any size through topics and stores.
"""
