"""``clusterkit store status`` and ``recover``: check the replicas, and give up members that will not return."""

import sys
from collections.abc import Mapping
from typing import Any

import click

from clusterkit.admin.store_health import describe_losses, describe_replication
from clusterkit.cli.ask.failure import ExitCode
from clusterkit.cli.ask.output import print_answer, wants_json
from clusterkit.cli.ask.session import answer, target_of
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.ask.tables import counted

_SHOWN = 20  # partitions


@click.command()
@click.pass_obj
def status(settings: Settings) -> int:
    """Check that all keys are fully replicated and that it is safe to stop a member. The exit code is 1 if not.

    In a rolling restart, wait for this command to succeed before you stop the next member.
    """
    found = answer(settings, lambda session: session.call("store", "status"), show_status)
    return ExitCode.OK if found["can_stop"] else ExitCode.REFUSED


def show_status(data: Mapping[str, Any]) -> str:
    """Format the state of all replicas.

    >>> healthy = {"keys": 2, "partitions": 2, "unavailable": 0, "can_stop": True, "survives_machine_loss": True}
    >>> print(show_status(healthy))
    2 keys in 2 partitions
    any one member may be stopped
    the store would survive the loss of any one machine
    >>> print(show_status({"keys": 0, "partitions": 2, "unavailable": 2}))
    0 keys available
    2 partitions without a quorum: their keys can be neither read nor written
    """
    where = "available" if data["unavailable"] else f"in {counted(data['partitions'], 'partition')}"
    lines = [f"{counted(data['keys'], 'key')} {where}"]
    lines += filter(None, (describe_losses(data), describe_replication(data)[1]))
    survives = data.get("survives_machine_loss")  # release 0.1 does not report it
    if data["partitions"] and not data["unavailable"] and survives is not None:
        lines.append(
            "the store would survive the loss of any one machine"
            if survives
            else "the loss of one machine could make keys unavailable"
        )
    return "\n".join(lines)


@click.command()
@click.option("--yes", "-y", is_flag=True, help="Give up the missing members without asking.")
@click.option("--acknowledge", is_flag=True, help="Only clear earlier losses from the status.")
@click.pass_obj
def recover(settings: Settings, /, yes: bool, acknowledge: bool) -> int:
    """Show the partitions without a quorum, and offer to continue without the members that they are waiting for.

    This can lose acknowledged writes, so restart those members instead if you can. The exit code is 1 if any partitions
    are still waiting.
    """
    from clusterkit.cli.ask.request import ask

    if acknowledge and yes:
        raise click.UsageError("--yes gives members up, and --acknowledge clears earlier losses: use one of them")
    if acknowledge:
        answer(settings, lambda session: session.call("store", "acknowledge"), lambda _: "acknowledged")
        return ExitCode.OK
    is_json = settings.speaks_json = wants_json(settings.output)
    plan = ask(target_of(settings), lambda session: session.call("store", "plan"))
    if not is_json:
        print_answer(plan, show_plan, settings.output)
    can_ask = sys.stdin is not None and sys.stdin.isatty() and not is_json
    agreed = bool(plan["replicas"]) and (yes or (can_ask and click.confirm("Give them up?")))
    if agreed:
        ask(target_of(settings), lambda session: session.call("store", "recover", "", plan))
    if is_json or plan["replicas"]:
        print_answer(plan | {"recovered": agreed}, _show_result, settings.output)
    return ExitCode.OK if agreed or not plan["replicas"] else ExitCode.REFUSED


def _show_result(result: Mapping[str, Any]) -> str:
    if not result["recovered"]:
        return "nothing was changed: use --yes to give up these members"
    return (
        f"recovered: the store continues without {', '.join(result['members'])}\n"
        "if writes may be lost, `clusterkit status` fails for a day, or until `clusterkit store recover --acknowledge`"
    )


def show_plan(plan: Mapping[str, Any]) -> str:
    """Format what a recovery would give up.

    >>> print(show_plan({"partitions": [0, 770], "members": ["b", "c"], "replicas": ["b/d1", "c/d2"]}))
    2 partitions without a quorum: the catalog, 770
    members to give up: b, c
    writes that only these members have would be lost, unless they return
    """
    if not plan["replicas"]:
        return "no partition is waiting for a member: there is nothing to give up"
    parts = [str(part or "the catalog") for part in plan["partitions"]]
    listed = ", ".join(parts[:_SHOWN]) + (", ... (--output json lists all)" if len(parts) > _SHOWN else "")
    return (
        f"{counted(len(parts), 'partition')} without a quorum: {listed or 'only those that may exist elsewhere'}\n"
        f"members to give up: {', '.join(plan['members'])}\n"
        "writes that only these members have would be lost, unless they return"
    )
