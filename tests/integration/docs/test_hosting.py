"""The recipe for hosting platforms works as its page says, in containers that share only PostgreSQL."""

import asyncio
import re
from dataclasses import replace

import pytest

from tests.integration.deployment.containers import DEADLINE, run_platform
from tests.integration.deployment.manifests import Image, Probe, Workload
from tests.integration.deployment.test_shop_across_hosts import run_database
from tests.support.nodes import COOKIE
from tests.support.pages import ROOT, blocks_of
from tests.support.postgres import PASSWORD

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

TASKS, APP, PROCFILE, SCRIPT, PRIVATE = (block.text for block in blocks_of(ROOT / "docs/operations/hosting.md"))
DATABASE = f"postgres://shop:{PASSWORD}@db/shop"
PORT = 8000


def workloads(folder, **variables):
    """Return the web and worker processes of the page's Procfile."""
    files = {folder / "tasks.py": TASKS, folder / "app.py": APP}
    for path, text in files.items():
        path.write_text(text)
    variables |= {"DATABASE_URL": DATABASE, "PORT": str(PORT)}
    commands = dict(line.split(": ", 1) for line in PROCFILE.splitlines())
    web = Workload(
        Image([*files], {}, ["sh", "-c", commands["web"]]), 1, variables, Probe(port=PORT, path="/ready"), 30
    )
    image = replace(web.image, command=["sh", "-c", commands["worker"]])
    return web, replace(web, image=image, probe=Probe(command=["true"]))


async def request(platform, name, method, path):
    response = await platform.client.request(method, f"http://{platform.containers[name].address}:{PORT}{path}")
    return response.raise_for_status().json()


async def report_when(platform, name, job_id, condition):
    async with asyncio.timeout(DEADLINE):
        while not condition(report := await request(platform, name, "GET", f"/reports/{job_id}")):
            await asyncio.sleep(0.1)
    return report


async def clusterkit_in(platform, name, *words):
    command = ("env", f"CLUSTERKIT_DATABASE={DATABASE}", "clusterkit", "--group", "shop")
    return await platform.containers[name].run(*command, "-o", "table", *words)


async def test_without_a_private_network_data_and_jobs_survive_a_deploy_and_a_killed_worker(tmp_path):
    web, worker = workloads(tmp_path)
    async with run_platform(tmp_path, containers=5) as platform:
        with run_database(platform, "shop", "shop"):
            await platform.start(web, "old-web")
            await platform.start(worker, "old-worker")
            await platform.until_ready()
            job_id = await request(platform, "old-web", "POST", "/reports?pages=40")
            await report_when(platform, "old-web", job_id, lambda report: report["progress"])
            await platform.vanish("old-worker")

            await platform.start(web, "new-web")
            await platform.start(worker, "new-worker")
            await platform.until_ready()
            visits = [await request(platform, name, "POST", "/visits") for name in ("old-web", "new-web")]
            await platform.stop(web, "old-web")
            assert [*visits, await request(platform, "new-web", "POST", "/visits")] == [1, 2, 3]

            report = await report_when(platform, "new-web", job_id, lambda report: report["state"] == "done")
            assert report["result"] == "40 pages"
            code, output = await clusterkit_in(platform, "new-web", "status")
            assert code == 0, output
            assert re.search(r"^warn +database", output, re.MULTILINE), output
            code, output = await clusterkit_in(platform, "new-web", "jobs", "schedules")
            assert (code, "0 3 * * *" in output) == (0, True), output
            await platform.stop(worker, "new-worker")

            one_off = replace(worker, image=replace(worker.image, command=["python", "-c", SCRIPT]))
            await platform.start(one_off, "one-off")
            assert await platform.containers["one-off"].process.wait() == 0
            assert "build_report" in platform.containers["one-off"].log.read_text()


async def test_with_a_private_network_the_containers_form_one_ring(tmp_path):
    variables = dict(re.findall(r"^(\w+)=(\S+)", PRIVATE.replace("...", COOKIE.replace(" ", "-")), re.MULTILINE))
    web, worker = workloads(tmp_path, **variables)
    async with run_platform(tmp_path, containers=2) as platform:
        with run_database(platform, "shop", "shop"):
            await platform.start(web, "web")
            await platform.start(worker, "worker")
            await platform.until_ready()
            job_id = await request(platform, "web", "POST", "/reports?pages=1")
            await report_when(platform, "web", job_id, lambda report: report["state"] == "done")
            async with asyncio.timeout(DEADLINE):
                while "3 members: 3 alive" not in (await clusterkit_in(platform, "web", "members"))[1]:
                    await asyncio.sleep(0.5)
