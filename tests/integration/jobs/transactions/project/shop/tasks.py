from pathlib import Path

import django
from django.db import transaction

import clusterkit.sync
from clusterkit import current_job, job

node = clusterkit.sync.Node("shop")


def record(value):
    with Path("ran").open("a") as file:
        file.write(f"{value}\n")
    return value


@job
def undecided(value):
    return record(value)


@job(enqueue_on_commit=False)
def at_once(value):
    return record(value)


@job(enqueue_on_commit=True)
def after(value):
    return record(value)


@job(enqueue_in_transaction=True)
def inside(value):
    return record(value)


@job(enqueue_on_commit=True, unique=True)
def unique_after(value):
    return value


@job(enqueue_in_transaction=True, unique=True)
def unique_inside(value):
    return value


@job(enqueue_in_transaction="other")
def inside_other(value):
    return record(value)


@job
def enqueues_another(value):
    with transaction.atomic():
        node.jobs.enqueue(inside, value)


@job(process=True)
def enqueues_in_a_process(value):
    for suffix in ("-rolled-back", ""):
        with transaction.atomic():
            current_job().sync.jobs.enqueue(inside, value + suffix)
            current_job().sync.jobs.enqueue(after, f"{value}-after{suffix}")
            transaction.set_rollback(bool(suffix))


if django.VERSION >= (6, 0):
    from django.tasks import task

    @task
    def plain_task(value):
        return record(value)
