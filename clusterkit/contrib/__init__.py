"""Back ends that let other libraries use clusterkit instead of Redis: see docs/start/redis.md.

Each of `channels`, `django`, `limits` and `socketio` imports its library, and has an extra of the same name. They are built
on stores and topics only, and run on the background loop of `clusterkit.sync`. `opentelemetry` adds spans
(docs/operations/tracing.md), and `celery` gives jobs the methods of Celery's tasks (docs/start/celery.md).

Read `clusterkit.contrib.access` first, which decides whether a process is a member or a client. `broadcast` and `pieces`
carry values of any size through topics and stores.
"""
