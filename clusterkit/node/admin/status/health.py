"""Collect the reports of all members for ``clusterkit status`` and the dashboard, and merge them row by row.

All members are asked concurrently, via the addressed node, for their rows (see `report`). Members that
do not respond in time are listed. Rows added by a later release are printed as they are.
"""

import asyncio
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from math import ceil
from typing import Any, Final, Literal, Protocol

from clusterkit.base.commands import command_line, with_target
from clusterkit.base.identity import format_host_port
from clusterkit.base.text import counted, span, version_numbers
from clusterkit.errors import ConfigError
from clusterkit.jobs.model.django_tasks import PREFIX as DJANGO_TASKS
from clusterkit.node.admin.children import is_busy_child, under_parents
from clusterkit.node.admin.replies.calls import RequestMethod
from clusterkit.node.admin.replies.jobs import CountsRow, OutboxRow
from clusterkit.node.admin.replies.ring import MemberRow
from clusterkit.node.admin.replies.status import RowReport, StatusReport
from clusterkit.node.admin.replies.stores import ReplicaReport
from clusterkit.node.admin.status.problems import (
    ALL_ENCRYPTED,
    ENCRYPTION_MISMATCH,
    ENCRYPTION_REQUIRED,
    LATE_ANSWER,
    LOST_MEMBERS,
    REMEDIES,
    Thresholds,
    positional,
)
from clusterkit.node.admin.status.results import (
    AskedMember,
    JobProblem,
    MemberProblem,
    MemberReport,
    MergedRow,
    Silence,
    State,
    Status,
    StatusMember,
    StatusProblem,
    StatusRow,
)
from clusterkit.node.admin.status.store_health import is_late, judge_copies, late_members, with_suspects
from clusterkit.runtime import now, until

_HEALTHY = frozenset({"ok", "warn"})
# The rows whose warnings mean that work is held up or lost:
_URGENT = frozenset({LOST_MEMBERS, "handlers", "locks", "subscribers", "jobs", "job threads"})
_FAILURES = "job failures"  # a row that members report, and that is merged into the row "jobs"
_SUMMED: Final = ("running", "waiting", "failed")  # the states in the row "jobs"
_WORKER, _DJANGO_WORKER = "clusterkit jobs work", "manage.py clusterkit_worker"
_MEMBER_TIMEOUT = 2.0  # seconds that each member has to answer
_ALL = 3.0  # seconds for a request that makes the node ask all members
_PART = 0.6  # but at most this fraction of the remaining time
_ELECTION = 0.1  # seconds in which a partition usually gets its leader
_UNDRAINED = 30.0  # seconds after which a row of an outbox is reported
_MAX_NAMED = 8  # members listed per version
_CONCURRENCY = 100  # members asked concurrently; a node allows 128 pending calls per client


class StatusClient(Protocol):
    """A connection to one node, with a deadline."""

    @property
    def name(self) -> str:
        """The node that answers."""

    @property
    def left(self) -> float:
        """Seconds until the deadline."""

    @property
    def call(self) -> RequestMethod:
        """Sends a request to the node."""

    async def member(self, name: str, command: str, *args: Any, timeout: float) -> Any:
        """Send a request to any member."""


# -- asking the members


async def ask_status(
    session: StatusClient, period: float, thresholds: Mapping[str, float] | None = None, options: Sequence[str] = ()
) -> Status:
    """List the members, then ask each for its rows.

    ``thresholds`` replace the defaults of `Thresholds`. ``options`` select the cluster in the suggested commands.
    """
    thresholds = dict(thresholds or {})
    ring = (await session.call("ping"))["ring"]
    members = [member for member in await session.call("members") if member["state"] != "left"]
    turns = asyncio.Semaphore(_CONCURRENCY)

    async def report(member: MemberRow) -> MemberReport:
        async with turns:
            return await _report(session, member["name"], period, thresholds)

    copies, (counts, outboxes), reports = await asyncio.gather(
        _copies(session), _jobs(session), asyncio.gather(*map(report, members))
    )
    answered: list[AskedMember] = [{**member, **reply} for member, reply in zip(members, reports, strict=True)]
    is_django = any(reply.get("django") for reply in reports)
    jobs = _of_jobs(counts or [], outboxes or [], Thresholds(**thresholds).job, is_django)
    if counts is None and copies is not None and copies.get("unavailable") == 0:  # else the stores' row explains it
        jobs = _row("jobs", "warn", "unknown: they could not be counted now", jobs["problems"] if jobs else ())
    return judge(ring, session.name, answered, copies, jobs, options)


async def _jobs(session: StatusClient) -> tuple[list[CountsRow] | None, list[OutboxRow] | None]:
    """Return the counts of the jobs, and the outboxes. A list is None if its request times out or fails."""

    async def ask(command: str, field: str) -> list[Any] | None:
        try:
            reply: Any = await until(deadline, session.call("jobs", command))
            return list(reply[field])
        except Exception as error:  # noqa: BLE001 - the dashboard gets a member's error with its original type
            return [] if isinstance(error, ConfigError) else None

    deadline = now() + min(_ALL, session.left * _PART)
    return await asyncio.gather(ask("counts", "jobs"), ask("outboxes", "outboxes"))


def _of_jobs(
    counts: Sequence[CountsRow], outboxes: Sequence[OutboxRow], threshold: float, is_django: bool
) -> MergedRow | None:
    """Return the row about background jobs, or None if there are no counts and no outbox has a problem."""
    found = job_problems(counts, threshold, is_django=is_django) + outbox_problems(outboxes, min(threshold, _UNDRAINED))
    problems: list[MemberProblem] = [{**_problem("", ""), **problem, "harmless": True} for problem in found]
    text = ", ".join(f"{sum(row[state] for row in counts)} {state}" for state in _SUMMED)
    return _row("jobs", "warn" if problems else "ok", text, problems) if counts or problems else None


def outbox_problems(outboxes: Sequence[OutboxRow], threshold: float) -> list[JobProblem]:
    """List the outboxes that lack a worker, cannot be read, or have a row that is ``threshold`` seconds old."""
    problems: list[JobProblem] = []
    for row in outboxes:
        if row["error"]:
            why = row["error"]
        elif not row["has_worker"]:
            command = _WORKER if row["name"] == "database" else _DJANGO_WORKER
            why = f"no member drains it: start a worker, as with `{command}`"
        elif row["oldest_age"] >= threshold:
            why = "the workers have not taken it: their log says why"
        else:
            continue
        what = "committed jobs may be waiting"
        if row["waiting"] is not None:
            oldest = f"the oldest (row {row['oldest_id']}) for {span(row['oldest_age'])}"
            what = f"{counted(row['waiting'], 'job')} committed but not in the queue, {oldest}"
        problems.append({"node": f"outbox {row['name']}", "what": what, "why": why})
    return problems


def job_problems(counts: Sequence[CountsRow], threshold: float, *, is_django: bool = False) -> list[JobProblem]:
    """List the job names that are paused, lack a worker, or have a job that has waited for ``threshold`` seconds."""
    problems: list[JobProblem] = []
    for row in counts:
        what = f"{counted(row['waiting'], 'job')} waiting"
        command = ["list", "--state=waiting", f"--name={row['name']}"]
        is_of_django = is_django or row["name"].startswith(DJANGO_TASKS)
        start = f"start `{_DJANGO_WORKER}`" if is_of_django else f"start `{_WORKER}` with its module"

        # Report only the first cause that applies. A long wait is blamed on too little capacity only as a last resort.
        if row["paused"]:
            why, command = "it is paused", ["resume", *positional(row["name"])]
        elif (unfit := row["unfit"]) and row["workers"]:
            what = f"{counted(unfit, 'job')} waiting for a worker that the arguments fit"
            why = "start a worker with the version of the function that they were enqueued for"
        elif unserved := row["unserved"]:
            what = f"jobs waiting for a worker of the queue {' and '.join(unserved)}"
            why = f"{start} {'with' if is_of_django else 'and'} --queue={unserved[0]}"
        elif row["waiting"] and not row["workers"]:
            what, why = f"{what} for a worker", f"no member runs it: {start}"
        elif row["waiting"] and row["oldest_age"] >= threshold:
            why = "if it is at a limit of its @job, raise that; otherwise add workers, or raise their concurrency"
        else:
            continue

        oldest = f", the oldest ({row['oldest_id']}) for {span(row['oldest_age'])}" if row["oldest_id"] else ""
        problems.append({"node": row["name"], "what": what + oldest, "why": why, "command": ["jobs", *command]})
    return problems


async def _copies(session: StatusClient) -> ReplicaReport | Silence | None:
    """Return the state of the stores, or ``{"silent": reason}`` if the request fails or is late.

    Return None if the ring uses no store.
    """
    within = min(_ALL, session.left * _PART)
    try:
        copies = await until(now() + within, settled_copies(session.call, now() + within / 2, "health"))
    except TimeoutError:
        return {"silent": f"no answer within {within:.1g} s"}
    except Exception as error:  # noqa: BLE001 - whatever it raised, it gave no state
        return {"silent": _why(error)}
    return copies if "silent" in copies or copies["used"] else None


async def settled_copies(
    call: RequestMethod, deadline: float, command: Literal["status", "health"] = "status"
) -> ReplicaReport:
    """Return the state of the stores, after waiting until ``deadline`` for any elections to finish.

    The request is repeated while partitions lack a leader although no member is missing. That happens while the first
    write creates the partitions.
    """
    while (copies := await call("store", command))["used"] and now() < deadline:
        if not copies["unavailable"] or copies["waiting_for"]:
            break
        await asyncio.sleep(_ELECTION)
    return copies


async def _report(session: StatusClient, name: str, period: float, thresholds: Mapping[str, float]) -> MemberReport:
    """Return the report of a member, or ``{"silent": reason}`` if it gives none."""
    within = min(_MEMBER_TIMEOUT, session.left * _PART)
    try:
        report = await session.member(name, "status", period, thresholds, timeout=within)
    except TimeoutError:
        return {"silent": f"no answer within {within:.1g} s"}
    except Exception as error:  # noqa: BLE001 - whatever it raised, it gave no report
        return {"silent": _why(error)}
    try:
        return _checked(report)
    except LookupError, TypeError, ValueError, AttributeError:
        return {"silent": "it sent an invalid reply"}


def _why(error: Exception) -> str:
    reason = getattr(error, "reason", None)  # of a NodeDown
    return str(reason or error or type(error).__name__)


def _checked(report: StatusReport) -> MemberReport:
    """Extract the known fields of a report. Raises if a field is missing or cannot be converted."""
    # Converting every field here makes a malformed report count as a silent member, instead of failing the merge.
    rows: list[RowReport] = [
        {
            "name": str(row["name"]),
            "fine": str(row["fine"]),
            "left_out": int(row["left_out"]),
            "problems": [
                {
                    "what": str(problem["what"]),
                    "why": str(problem["why"]),
                    "count": int(problem["count"]),
                    "ago": None if problem["ago"] is None else float(problem["ago"]),
                    "harmless": bool(problem["harmless"]),
                    "command": [str(word) for word in problem.get("command", ())],
                    "remedy": str(problem.get("remedy", "")),
                }
                for problem in row["problems"]
            ],
        }
        for row in report["rows"]
    ]
    unreached = {str(name): str(why) for name, why in report["unreached"].items()}
    return {"version": str(report["version"]), "unreached": unreached, "rows": rows, "django": bool(report["django"])}


# -- evaluating the reports


def judge(
    ring: str,
    name: str,
    members: Sequence[AskedMember],
    copies: ReplicaReport | Silence | None = None,
    jobs: MergedRow | None = None,
    options: Sequence[str] = (),
) -> Status:
    """Merge the reports of all members, row by row, into the result of ``clusterkit status``.

    ``name`` is the node that was asked, ``copies`` the state of the ring's stores, and ``jobs`` the row about jobs.
    ``options`` select the cluster in the suggested commands.
    """
    # A child that computes has a row of its own, and no other row waits for its report (rule 7 for children).
    members = under_parents(members)
    busy = {member["name"] for member in members if is_busy_child(member, is_silent="silent" in member)}
    expected = [member for member in members if "rows" in member or member["name"] not in busy]
    reported = [member for member in members if "rows" in member]
    reports = {row["name"]: row for row in _of_reports(reported, len(expected))}
    failures = reports.pop(_FAILURES, None)
    if LOST_MEMBERS in reports:
        reports[LOST_MEMBERS] = _of_lost(reports[LOST_MEMBERS], len(reported))
    if "encryption" in reports:
        reports["encryption"] = _of_encryption(reports.pop("encryption"), reported)

    # Put the rows in order: the members, the children, the merged reports, the stores, the jobs and the versions.
    rows = [_of_members(ring, name, members, busy)]
    if children := [member for member in members if "parent" in member]:
        rows.append(_of_children(children, busy))
    rows += reports.values()
    if copies is not None:
        rows.append(_of_stores(copies, members, reports.get("database")))
    rows += [] if jobs is None else [jobs]
    attention = [row["name"] for row in rows if row["name"] in _URGENT and row["problems"]]
    if failures is not None:  # jobs fail in any program, so only a schedule that is still held up needs attention
        if "jobs" not in attention and any(problem["ago"] is None for problem in failures["problems"]):
            attention.append("jobs")
        if jobs is None:
            rows.append(jobs := _row("jobs", "warn", ""))
        jobs.update(
            {"state": "warn", "problems": jobs["problems"] + failures["problems"], "left_out": failures["left_out"]}
        )
    rows.append(_of_versions(members))

    well = all(row["state"] in _HEALTHY for row in rows)
    listed, finished = [_listed(member) for member in members], [_finished(row, options) for row in rows]
    return {"well": well, "attention": attention, "ring": ring, "members": listed, "rows": finished}


def _listed(member: AskedMember) -> StatusMember:
    listed: StatusMember = {
        "name": member["name"],
        "address": format_host_port(member["host"], member["port"]),
        "state": member["state"],
        "since": member["since"],
        "ready": member["ready"],
        "version": member.get("version"),
        "silent": member.get("silent"),
    }
    if "parent" in member:
        listed["parent"] = member["parent"]
    return listed


def _finished(row: MergedRow, options: Sequence[str]) -> StatusRow:
    """Give a failing row its remedy, and add ``options`` to every command that the row suggests."""
    remedy = with_target(_remedy(row), options) if row["state"] == "fail" else None
    problems = [_for_target(problem, options) for problem in row["problems"]]
    return {**row, "remedy": remedy, "text": with_target(row["text"], options), "problems": problems}


def _remedy(row: MergedRow) -> str:
    """Return the remedy of a failing row: for an encryption mismatch if there is one, or for the first problem."""
    if any(ENCRYPTION_MISMATCH in problem["why"] for problem in row["problems"]):
        return "upgrade the members that do not encrypt, or restart them without CLUSTERKIT_ENCRYPTION=off"
    own = row["problems"] and row["problems"][0].get("remedy")
    return str(own or row.get("remedy") or REMEDIES.get(row["name"], "see the logs of these members"))


def _for_target(problem: MemberProblem, options: Sequence[str]) -> StatusProblem:
    """Add ``options`` to a problem's commands, because its member does not know how the user selected the cluster."""
    words = problem.get("command")
    command = command_line([*options, *words]) if words else None
    what, why = with_target(problem["what"], options), with_target(problem["why"], options)
    shown: StatusProblem = {**problem, "what": what, "why": why, "command": command}
    if remedy := problem.get("remedy"):
        shown["remedy"] = with_target(remedy, options)
    return shown


def _row(name: str, state: State, text: str, problems: Iterable[MemberProblem] = (), left_out: int = 0) -> MergedRow:
    return {"name": name, "state": state, "text": text, "problems": list(problems), "left_out": left_out}


def _problem(node: str, what: str, why: str = "") -> MemberProblem:
    return {"node": node, "what": what, "why": why, "count": 1, "ago": None, "harmless": False}


def _of_members(ring: str, name: str, members: Sequence[AskedMember], busy: Container[str]) -> MergedRow:
    """Return the "members" row, which lists the members that have a problem.

    A member is listed if it is not up, is not ready, does not answer, or cannot reach another member. If the node
    ``name`` is not in a ring, the row reports only that fact. The ``busy`` children are left to `_of_children`.
    """
    if not ring:
        alone = _problem(name, "use `clusterkit join RING --seed HOST:PORT`")
        alone |= {"remedy": "join a ring, or ask a member of one"}
        return _row("members", "fail", f"{name} is not in a ring", [alone])
    judged = [member for member in members if member["name"] not in busy]
    problems = [problem for member in judged if (problem := _of_member(member)) is not None]
    ill = {problem["node"] for problem in problems if not problem["harmless"]}
    well = len(judged) - len(ill)
    alive = {member["name"] for member in members if member["state"] == "alive"}  # even if silent for the asked node
    children = {member["name"] for member in members if "parent" in member}
    remedy = "neither member is down: check the addresses that they announce, and any firewall between them"
    problems += [
        _problem(member["name"], f"does not reach {name}", why) | {"remedy": remedy}
        for member in judged
        for name, why in member.get("unreached", {}).items()
        if name not in ill or (name in alive and why.startswith("no link to"))
        # Some members still suspect a child that has just finished computing (rule 7 for children).
        if name not in busy and not (name in children and why == "suspect")
    ]
    problems.sort(key=lambda problem: problem["harmless"])  # the first problem gives the remedy
    state: State = "ok"
    if problems:
        state = "warn" if problems[0]["harmless"] else "fail"
    row = _row("members", state, f"{well} of {len(members)} are up and responding", problems)
    return row | {"remedy": LATE_ANSWER} if ill and ill <= late_members(members) else row


def _of_children(children: Sequence[AskedMember], busy: Container[str]) -> MergedRow:
    """Return the "processes" row, which lists the children of each parent, and warns of those that are ``busy``."""
    by_parent: defaultdict[str, list[str]] = defaultdict(list)
    for child in children:
        by_parent[child.get("parent", "")].append(child["name"])
    text = "; ".join(f"children of {parent}: {', '.join(names)}" for parent, names in by_parent.items())
    problems = [
        _problem(child["name"], "silent", "it is probably computing") | {"harmless": True}
        for child in children
        if child["name"] in busy
    ]
    return _row("processes", "warn" if problems else "ok", text, problems)


def _of_member(member: AskedMember) -> MemberProblem | None:
    name, silent = member["name"], member.get("silent")
    if member["state"] != "alive":
        return _problem(name, f"{member['state']} for {span(member['since'])}", member["why"] or silent or "")
    if silent is not None:
        return _problem(name, "silent", silent)
    if member.get("in_setup"):
        return _problem(name, "gets no keys yet", "its setup is still running") | {"harmless": True}
    if not member["ready"]:
        return _problem(name, "not ready", "its health check fails") | {"remedy": "see its log for why the check fails"}
    return None


def _of_reports(reported: Sequence[AskedMember], total: int) -> list[MergedRow]:
    """Merge the members' rows that have the same name, and return the merged rows.

    A row that only some of the members report comes last.
    """
    fine: dict[str, str] = {}
    problems: defaultdict[str, list[MemberProblem]] = defaultdict(list)
    left_out: defaultdict[str, int] = defaultdict(int)
    having: defaultdict[str, int] = defaultdict(int)
    for member in reported:
        for own in member["rows"]:
            fine.setdefault(own["name"], own["fine"])
            problems[own["name"]] += [{"node": member["name"], **problem} for problem in own["problems"]]
            left_out[own["name"]] += own["left_out"]
            having[own["name"]] += 1
    rows = [_merged(name, text, problems[name], left_out[name], len(reported), total) for name, text in fine.items()]
    for row in rows:  # a rolling upgrade that adds a row must not change the exit code
        if row["state"] == "ok" and (count := having[row["name"]]) < total:
            row |= {
                "state": "warn",
                "text": f"{row['text']} on {count} of {total} members; the others run an older release",
            }
    return rows


def _merged(name: str, fine: str, problems: list[MemberProblem], left_out: int, answered: int, total: int) -> MergedRow:
    problems.sort(key=lambda problem: (problem["harmless"], problem["ago"] or 0.0))
    text = "" if problems else fine
    if any(not problem["harmless"] for problem in problems):  # members list these first
        return _row(name, "fail", text, problems, left_out)
    if answered < total:
        return _row(
            name, "part", f"{fine if not problems else 'reported'} on {answered} of {total} members", problems, left_out
        )
    return _row(name, "warn" if problems else "ok", text, problems, left_out)


def _of_lost(merged: MergedRow, reporting: int) -> MergedRow:
    """List each lost member once, although all ``reporting`` members may know of it."""
    lost = {problem["what"]: problem for problem in merged["problems"]}
    problems = [problem | {"node": name, "what": "lost"} for name, problem in lost.items()]
    return _row(LOST_MEMBERS, "warn", "", problems, ceil(merged["left_out"] / reporting))


def _of_encryption(merged: MergedRow, reported: Sequence[AskedMember]) -> MergedRow:
    """Say how many members encrypt, and how many require it. Only members that encrypt report this row."""
    summaries = [row["fine"] for member in reported for row in member["rows"] if row["name"] == "encryption"]
    of_all = f"of {counted(len(reported), 'member')}"
    if len(summaries) < len(reported):
        return merged | {"state": "warn", "text": f"turned on for {len(summaries)} {of_all}"}
    if merged["problems"]:
        return merged
    if merged["state"] == "part":  # the setting of a silent member is unknown
        return merged | {"text": "turned on for the members that answer"}
    required = summaries.count(ENCRYPTION_REQUIRED)
    return merged | {"text": f"{ALL_ENCRYPTED}; required by {required} {of_all}" if required else ALL_ENCRYPTED}


def _of_stores(
    copies: ReplicaReport | Silence, members: Sequence[AskedMember], database: MergedRow | None
) -> MergedRow:
    """Report whether all keys are fully replicated, and whether it is safe to stop a member."""
    if "silent" in copies:
        return _row("stores", "part", f"unknown: {copies['silent']}")
    copies = with_suspects(copies, members)
    row = _row("stores", *judge_copies(copies))
    if row["state"] == "ok" and database is not None and database["state"] == "fail":
        return _row("stores", "warn", "they are in the database, which has a problem")
    if copies.get("has_left"):
        return row | {"remedy": "join that ring with a member as the seed, or use `clusterkit meet` if it has joined"}
    if copies.get("failed"):
        return row | {"remedy": "repair those disks, and restart their members"}
    return row | {"remedy": LATE_ANSWER} if is_late(copies) else row


def _of_versions(members: Sequence[AskedMember]) -> MergedRow:
    """Return the row that lists the members' versions. It warns if they differ."""
    by_version: defaultdict[str, list[str]] = defaultdict(list)
    for member in members:
        if "version" in member:
            by_version[member["version"] or "unknown"].append(member["name"])
    state: State = "warn" if len(by_version) > 1 else "ok"
    text = "; ".join(
        f"{version} on {', '.join(names) if len(names) <= _MAX_NAMED else f'{len(names)} members'}"
        if len(by_version) > 1
        else version
        for version, names in sorted(by_version.items(), key=lambda item: version_numbers(item[0]))
    )
    return _row("versions", state, text or "unknown")
