"""The names that `tasks` and `programs` use: Celery's own, or the adapter's. Nothing else differs."""

# ruff: noqa: F401

import os
from pathlib import Path

if os.environ["IMPLEMENTATION"] == "celery":
    from celery import Celery, Task, shared_task
    from celery.exceptions import (
        MaxRetriesExceededError,
        Retry,
        SoftTimeLimitExceeded,
        TaskRevokedError,
        TimeoutError,  # noqa: A004
    )
    from celery.result import AsyncResult
    from celery.utils.log import get_task_logger
    from kombu.exceptions import EncodeError
    from kombu.transport.sqlalchemy import Transport

    (results := Path("results").absolute()).mkdir(exist_ok=True)
    # The transport "filesystem" may read half of a message, and a back end in a database pickles the results.
    app = Celery(broker="sqla+sqlite:///broker.db?timeout=60", backend=f"file://{results}", include=["tasks"])
    Transport.polling_interval = 0.05
    app.conf.task_default_queue = "default"
    app.conf.worker_prefetch_multiplier = 100  # tasks that wait for their time must not keep others in the broker
    app.conf.worker_enable_remote_control = False
    app.conf.task_acks_late = False
    app.set_default()
    configure = app.conf.update

    if __name__ == "__main__":  # create the tables and queues, which two processes must not do at once
        with app.connection() as connection:
            for name in ("default", "mail", "unattended"):
                app.amqp.queues[name](connection.default_channel).declare()

else:
    from clusterkit import sync
    from clusterkit.contrib.celery import (
        AsyncResult,
        EncodeError,
        MaxRetriesExceededError,
        Retry,
        SoftTimeLimitExceeded,
        Task,
        TaskRevokedError,
        TimeoutError,  # noqa: A004
        configure,
        shared_task,
    )
    from clusterkit.contrib.celery.utils.log import get_task_logger

    configure(task_defaults={"acks_late": False})
    node = sync.Node("shop", database="sqlite:///jobs.db")
