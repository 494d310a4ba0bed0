"""The shipped alerts: promtool runs them on constructed and on simulated histories, and Prometheus on real nodes."""

import asyncio
import json
import re
import subprocess
from collections import defaultdict
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import httpx
import pytest
import yaml

import clusterkit.metrics
from clusterkit import Config, Node, cron, job
from clusterkit.testing import SimCluster, simulate
from clusterkit.testing.ports import hold_port
from tests.conftest import COOKIE
from tests.support.pages import ROOT, blocks_of
from tests.support.postgres import find_program, run_postgres

ALERTS = Path(clusterkit.metrics.__file__).with_name("alerts.yml")
RULES = yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]
PAGE = ROOT / "docs/operations/telemetry.md"
STATIC, KUBERNETES, OWN_RULE = (block.text for block in blocks_of(PAGE) if block.kind == "yaml")
TIMEOUT = 120.0


def promtool(*words):
    command = [find_program("promtool", "prometheus"), *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def check(folder, history, expected, *, steps=60):
    """Check which alerts fire at any time in a history. It has promtool's notation, with a value for every 15 s."""
    query = {
        "expr": 'group by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1d]))',
        "eval_time": f"{15 * steps}s",
        "exp_samples": [{"labels": f'{{alertname="Clusterkit{name}"}}', "value": 1} for name in expected],
    }
    run_rules(folder, ALERTS, history, [query], "15s")


def run_rules(folder, rules, history, queries, interval):
    inputs = [{"series": name, "values": values} for name, values in history.items()]
    test = {"interval": interval, "input_series": inputs, "promql_expr_test": queries}
    content = {"rule_files": [str(rules)], "evaluation_interval": interval, "tests": [test]}
    (folder / "test.yml").write_text(json.dumps(content))
    promtool("test", "rules", folder / "test.yml")


def series(metric, node="a", **labels):
    labels = {"job": "shop", "instance": node, "node": node} | labels
    return f"clusterkit_{metric}{{{','.join(f'{key}={json.dumps(value)}' for key, value in labels.items())}}}"


def up(instance, cluster="shop"):
    return f'up{{job="{cluster}",instance="{instance}"}}'


# -- constructed histories

ONE, ZERO = "1+0x60", "0+0x60"
WAITING = {series("jobs", name="mail", state="waiting"): ONE}
OLDEST, WORKERS, PAUSED = (
    series(f"jobs_{end}", name="mail") for end in ("oldest_waiting_seconds", "workers", "paused")
)
NEXT_RESTART = {series("member_down", member="c"): "0x15 1x15 0x30"}
TWO_NODES = {series("node_ready"): ONE, series("node_ready", "b", instance="a"): ONE}

# The alert, the series that decides, its values in a failure and in a healthy history, and the other series of both.
HISTORIES = [
    ("NoMetrics", series("node_up"), "1 stale", "1x9 stale _x12 1x40", {}),
    ("MachineSilent", up("a"), "1x9 0x50", "1x9 0x15 1x40", {up("x", "other"): ZERO}),
    ("MachineSilent", up("never-reached"), ZERO, "0x8 stale", {}),
    ("MemberDown", series("member_down", member="b"), ONE, "1x15 0x45", NEXT_RESTART),
    ("MembersApart", series("members", state="alive"), "2x20 1x40", "2x20 1x8 2x32", TWO_NODES),
    ("NodeNotReady", series("node_ready"), "1x9 0x11 1x40", "0x5 1x40 0x4 stale", {}),
    ("CertificateExpires", series("certificate_valid_seconds"), "1210000-15x60", "1300000-15x60", {}),
    ("StoreLacksReplicas", series("store_under_replicated_partitions"), "9x60", "9x20 0 9x20 0x20", {}),
    ("StoreMayHaveLostWrites", series("store_forced_partitions_total"), "0x9 1x50", ZERO, {}),
    ("ActorCrashed", series("actor_crashes_total"), "0x9 1x50", ZERO, {}),
    ("ActorCrashed", series("actor_crashes_total"), "_x9 1x50", "_x9 0x50", {}),
    ("MailboxFillsUp", series("mailbox_fullest_ratio", actor="Till"), "0.9x60", "1x4 0.7x56", {}),
    ("PoolLacksActors", series("pool_lacks_actors", resource="models"), "0x9 1x50", "0x9 1x4 0x46", {}),
    ("EventLoopBlocked", series("loop_stalled_seconds_total"), "0+2x60", "0x9 3x50", {}),
    ("EventLoopBlocked", series("node_up"), "1x9 0x50", "1x9 0x2 1x50", {}),
    ("JobsFailed", series("jobs", name="mail", state="failed"), "0x9 1x50", ZERO, WAITING),
    ("JobsWait", OLDEST, "0+15x60", "0+15x22 0x40", {PAUSED: ZERO}),
    ("JobsWait", PAUSED, ZERO, ONE, {OLDEST: "0+15x60"}),
    ("JobsHaveNoWorker", WORKERS, "1x9 0x50", "1x9 0x5 1x45", WAITING),
    ("JobsHaveNoWorker", PAUSED, ZERO, ONE, WAITING | {WORKERS: ZERO}),
    ("ScheduleHeldUp", series("schedules_held_up", name="mail"), "0x9 1x50", ZERO, {}),
]  # fmt: skip


@pytest.mark.parametrize("history", HISTORIES, ids=lambda history: history[0])
def test_a_rule_fires_for_its_failure_and_not_for_a_healthy_history(history, tmp_path):
    alert, name, failing, healthy, others = history
    others = {series("node_up"): ONE} | others
    check(tmp_path, others | {name: failing}, [alert])
    check(tmp_path, others | {name: healthy}, [])


def test_the_loss_of_the_only_machine_names_it(tmp_path):
    check(tmp_path, {up("a"): "1x9 0x50", series("node_up"): "1x9 stale"}, ["MachineSilent", "NoMetrics"])


def test_every_rule_has_a_history_and_a_remedy_in_the_manual():
    names = [rule["alert"].removeprefix("Clusterkit") for rule in RULES]
    assert {history[0] for history in HISTORIES} == set(names)
    assert re.findall(r"(?m)^\| `Clusterkit(\w+)` \| .+ \| .+ \|$", PAGE.read_text(encoding="utf-8")) == names


@pytest.mark.parametrize("text", [STATIC, KUBERNETES], ids=["static", "kubernetes"])
def test_prometheus_accepts_the_configuration_of_the_manual(text, tmp_path):
    (tmp_path / "alerts.yml").write_text(ALERTS.read_text())
    config = yaml.safe_load(text)
    config["scrape_configs"][0].pop("kubernetes_sd_configs", None)  # Debian builds Prometheus without it
    (tmp_path / "prometheus.yml").write_text(json.dumps(config))
    promtool("check", "config", tmp_path / "prometheus.yml")


def test_the_manuals_rule_for_a_daily_job_fires_when_a_run_is_missing(tmp_path):
    (rules := tmp_path / "own.yml").write_text(
        json.dumps({"groups": [{"name": "a", "rules": yaml.safe_load(OWN_RULE)}]})
    )
    queries = [
        {"expr": "count(ALERTS)", "eval_time": "24h", "exp_samples": []},
        {"expr": "count(ALERTS)", "eval_time": "27h", "exp_samples": [{"labels": "{}", "value": 1}]},
    ]
    run_rules(tmp_path, rules, {series("job_attempts_total", name="report", outcome="done"): "0 1x30"}, queries, "1h")


def test_the_wheel_has_the_alerts():
    from hatchling.builders.wheel import WheelBuilder  # noqa: PLC0415

    packed = {file.distribution_path for file in WheelBuilder(str(ALERTS.parents[2])).recurse_included_files()}
    assert "clusterkit/metrics/alerts.yml" in packed


# -- simulated histories


@job
async def mail() -> None:
    pass


@cron(every=60)
@job
async def hang() -> None:
    await asyncio.Event().wait()


async def restart_in_turn(sim, _targets):
    """As the StatefulSet of the example does, with a slow start and its ``minReadySeconds``."""
    for name in "cba":
        await sim.stop(name)
        await asyncio.sleep(150)
        await sim.start(name)
        await asyncio.sleep(30)


async def replace_in_turn(sim, targets):
    """As the Deployment of the example does."""
    for old, new in zip("abc", "def", strict=True):
        targets.add(new)
        await asyncio.sleep(45)
        await sim.start(new)
        await asyncio.sleep(20)
        await sim.stop(old)
        targets.remove(old)


async def scale_down(sim, targets):
    await sim.stop("c")
    targets.remove("c")


async def lose_a_machine(sim, _targets):
    sim.crash("c")


async def split(sim, _targets):
    sim.partition(["a", "b"], ["c"])


async def lack_a_worker(sim, _targets):
    await sim["a"].jobs.enqueue(mail)


async def pause_jobs(sim, _targets):
    await sim["a"].jobs.pause(mail)
    await sim["a"].jobs.enqueue(mail)


async def hang_in_a_run(sim, _targets):
    sim["a"].jobs.work(hang)


LEAVES = {"leave_on_close": True}
REMOVES = {"auto_remove_after": 60}  # as a group does


@pytest.mark.slow
@pytest.mark.half_long
@pytest.mark.parametrize(
    ("event", "settings", "expected"),
    [
        (restart_in_turn, {}, []),
        (restart_in_turn, REMOVES, []),
        (replace_in_turn, LEAVES, []),
        (scale_down, LEAVES, []),
        (pause_jobs, {}, []),
        (lose_a_machine, {}, ["MachineSilent", "MemberDown", "StoreLacksReplicas"]),
        (lose_a_machine, REMOVES, ["MachineSilent"]),
        (split, REMOVES, ["MembersApart", "NodeNotReady", "MemberDown"]),
        (lack_a_worker, {}, ["JobsHaveNoWorker", "JobsWait"]),
        (hang_in_a_run, {}, ["ScheduleHeldUp"]),
    ],
)
def test_the_alerts_of_a_simulated_cluster(event, settings, expected, tmp_path):
    used = set(re.findall(r"clusterkit_\w+", ALERTS.read_text()))
    history, targets = defaultdict(lambda: ["stale"] * 61), set("abc")

    async def scrape(sim):
        for step in range(61):
            running = {node.id.name: node for node in sim.running}
            for name in targets:
                history[up(name)][step] = str(int(name in running))
            for family in clusterkit.metrics.NodeCollector(*running.values()).collect():
                for sample in family.samples:
                    if sample.name in used:
                        name = series(sample.name.removeprefix("clusterkit_"), **sample.labels)
                        history[name][step] = str(sample.value)
            await asyncio.sleep(15)

    async def main():
        async with SimCluster(3, config=Config(**settings), state_dir=tmp_path) as sim, asyncio.TaskGroup() as tasks:
            for number in range(6):
                await sim["a"].store("carts").put(str(number), number)
            tasks.create_task(scrape(sim))
            await asyncio.sleep(200)
            await event(sim, targets)

    simulate(main, seed=1)
    check(tmp_path, {name: " ".join(values) for name, values in history.items()}, expected)


# -- a real Prometheus


@asynccontextmanager
async def prometheus(folder, ports):
    """Run the manual's configuration, with a second for each minute of `for`. Yield a function that polls it."""
    (folder / "alerts.yml").write_text(re.sub(r"(for: \d+)m", r"\1s", ALERTS.read_text()))
    config = yaml.safe_load(STATIC.replace("15s", "1s"))
    config["scrape_configs"][0]["static_configs"] = [{"targets": [f"127.0.0.1:{port}" for port in ports]}]
    (folder / "prometheus.yml").write_text(json.dumps(config))

    async def until(query, label, expected):
        found = None
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT), httpx.AsyncClient(trust_env=False) as client:
                while found != expected:
                    await asyncio.sleep(0.2)
                    with suppress(httpx.HTTPError):  # it is starting
                        reply = await client.get(f"http://{address}/api/v1/query", params={"query": query})
                        found = {row["metric"].get(label) for row in reply.raise_for_status().json()["data"]["result"]}
        assert found == expected

    with hold_port() as held:
        address = f"127.0.0.1:{held.getsockname()[1]}"
        options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
        process = await asyncio.create_subprocess_exec(find_program("prometheus", "prometheus"), *options, cwd=folder)
        try:
            yield until
        finally:
            process.kill()
            await process.wait()


@pytest.mark.slow
async def test_prometheus_reports_a_database_outage_and_a_missing_worker(tmp_path):
    firing = 'ALERTS{alertstate="firing"}'
    with run_postgres() as server:
        settings = {"database": server.new_database(), "cookie": COOKIE, "config": Config(watchdog=None)}
        async with Node("web@127.0.0.1:0", **settings) as web, Node("worker@127.0.0.1:0", **settings) as worker:
            await web.ring.join("shop")
            await worker.ring.join("shop", [web.id.address])
            ports = [clusterkit.metrics.serve(node, port=0).port for node in (web, worker)]
            async with prometheus(tmp_path, ports) as until:
                await until("clusterkit_node_ready == 1", "node", {"web", "worker"})
                await until(firing, "alertname", set())

                await asyncio.to_thread(server.stop)
                await until(firing, "node", {"web", "worker"})
                await until(firing, "alertname", {"ClusterkitNodeNotReady"})
                await asyncio.to_thread(server.start)
                await until("clusterkit_node_ready == 1", "node", {"web", "worker"})
                await until(firing, "alertname", set())

                handle = await web.jobs.enqueue(mail)
                await until(firing, "alertname", {"ClusterkitJobsHaveNoWorker"})
                worker.jobs.work(mail)
                await handle.result(TIMEOUT)
                await until(firing, "alertname", set())

                await worker.aclose()
                await web.jobs.enqueue(mail)
                await until(firing, "alertname", {"ClusterkitJobsHaveNoWorker", "ClusterkitMachineSilent"})
