"""The dashboard behind proxies without HTTPS, and the command's dashboard when its members are replaced."""

import asyncio
import re
import shutil

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

import clusterkit
from clusterkit.cli.run import dashboard as command
from clusterkit.cli.run.http import HttpServer
from clusterkit.dashboard.cluster import Cluster, StatusSettings
from clusterkit.testing.ports import hold_port
from tests.conftest import COOKIE, eventually
from tests.integration.dashboard.test_dashboard_access import client_of, members_at
from tests.integration.dashboard.test_dashboard_page import go, opened, shows
from tests.integration.support import browser
from tests.support.relay import Relay

ORIGIN = {"origin": "http://shop.example:8080"}


async def anyone(_request):
    return True


async def test_only_the_page_can_read_data_and_make_changes_through_any_worker(start_node):
    a = await start_node("a")
    b = await start_node("b", seeds=(a,))
    apps = [clusterkit.dashboard.app(node, authorize=anyone, allow_changes=True) for node in (a, b)]
    async with client_of(apps[0]) as first, client_of(apps[1]) as second:

        async def free(headers):
            return (await second.post("/api/changes/free", json={"subject": "x"}, headers=headers)).status_code

        assert (await first.get("/main.js", headers=ORIGIN)).status_code == 200
        for path in ("/", "/api/overview", "/api/token"):
            assert (await first.get(path, headers=ORIGIN)).status_code == 403
        await members_at(second, "/api/overview")
        token = (await first.get("/api/token")).json()["token"]
        assert await free(ORIGIN) == 403
        for wrong in ("a/", "b/" + token[2:], "nobody/0", "/", "%ff/0", token[:-1]):
            assert await free(ORIGIN | {"x-clusterkit-token": wrong}) == 403
        assert await free(ORIGIN | {"x-clusterkit-token": token, "sec-fetch-site": "same-site"}) == 403
        assert await free(ORIGIN | {"x-clusterkit-token": token}) == 409  # allowed, but nobody holds the lock
    for app in apps:
        await app.aclose()


async def test_scripts_need_authorization_and_a_reader_gets_no_token():
    async with client_of(clusterkit.dashboard.app(authorize=lambda _: False)) as http:
        assert (await http.get("/main.js", headers=ORIGIN)).status_code == 403
    async with client_of(clusterkit.dashboard.app(authorize=anyone)) as http:
        assert (await http.get("/api/token")).json() == {"token": ""}


@pytest.mark.slow
@pytest.mark.skipif(browser.CHROMIUM is None, reason="no browser: apt-get install chromium")
async def test_a_browser_frees_a_lock_through_a_proxy_that_drops_the_port(start_node, tmp_path, monkeypatch):
    rules = "--host-resolver-rules=MAP shop.example 127.0.0.1 , MAP * ~NOTFOUND , EXCLUDE 127.0.0.1"
    monkeypatch.setattr(browser, "OPTIONS", (*browser.OPTIONS[:-1], "--no-proxy-server", rules))
    node = await start_node("a")
    app = clusterkit.dashboard.app(node, authorize=anyone, allow_changes=True, hosts=["shop.example"])
    server = HttpServer(app, "127.0.0.1", 0)
    try:
        async with (
            Relay(await server.start(), lambda data: re.sub(rb"(\r\nHost: shop.example):\d+", rb"\1", data)) as proxy,
            browser.chromium(tmp_path) as chromium,
        ):
            page = await opened(chromium, f"http://shop.example:{proxy.port}/")

            async def hold_until_freed():
                async with node.lock("invoice"):
                    await go(page, "locks")
                    button = "document.querySelector('[data-change=free][data-subject=invoice]')"
                    await page.until(f"Boolean({button})")
                    await page.run(f"{button}.click()")
                    await page.run("document.querySelector('dialog [value=yes]').click()")
                    await asyncio.sleep(browser.TIMEOUT)

            with pytest.raises(clusterkit.LockLost):
                await hold_until_freed()
    finally:
        await app.aclose()
        await server.stop(0.5)
        await server.aclose()
    # uvicorn does not cancel the keep-alive timer of a connection that was reset, so it would count as a leak.
    await eventually(lambda: "timeout_keep_alive" not in repr(asyncio.get_running_loop()._scheduled), timeout=30)


NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {}
http {
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server {
        listen 127.0.0.1:%d;
        location /ops/ {
            proxy_pass http://127.0.0.1:%d/;
            proxy_set_header Host $host;
        }
    }
}
"""


@pytest.mark.slow
@pytest.mark.timeout(3 * browser.TIMEOUT)
@pytest.mark.skipif(not (browser.CHROMIUM and shutil.which("nginx")), reason="apt-get install chromium nginx")
async def test_a_browser_uses_the_page_behind_nginx_with_a_path_prefix(start_node, tmp_path):
    node = await start_node("a")
    app = clusterkit.dashboard.app(node, authorize=anyone, allow_changes=True)
    server = HttpServer(Starlette(routes=[Mount("/cluster", app)]), "127.0.0.1", 0)
    with hold_port() as held:
        port = held.getsockname()[1]
        (tmp_path / "nginx.conf").write_text(NGINX % (port, await server.start()))
        nginx = await asyncio.create_subprocess_exec("nginx", "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr")
        try:
            await eventually((tmp_path / "nginx.pid").exists, timeout=browser.TIMEOUT)
            async with browser.chromium(tmp_path / "browser") as chromium:
                page = await opened(chromium, f"http://127.0.0.1:{port}/ops/cluster/")
                await go(page, "locks")

                async def hold_until_freed():
                    async with node.lock("invoice"):
                        await page.click("[data-change=free]")
                        await page.click("dialog [value=yes]")
                        await asyncio.sleep(browser.TIMEOUT)

                with pytest.raises(clusterkit.LockLost):
                    await hold_until_freed()
                await shows(page, "was freed", "#toast")
                paths = await page.run(
                    "performance.getEntriesByType('resource').map(one => new URL(one.name).pathname)"
                )
                assert [path for path in paths if not path.startswith("/ops/cluster/")] == []
                assert await page.run("errors") == []
        finally:
            nginx.terminate()
            await nginx.wait()
            await app.aclose()
            await server.stop(0.5)
            await server.aclose()


async def test_all_members_are_replaced_before_a_tab_is_opened(start_node, monkeypatch):
    seen, read_members = set(), Cluster._read_members

    async def recording(cluster):
        answer = await read_members(cluster)
        seen.update(cluster.up)
        return answer

    async def find():
        return [{"host": "127.0.0.1", "port": a.id.port, "cookie": COOKIE}]

    monkeypatch.setattr(Cluster, "_read_members", recording)
    monkeypatch.setattr(command, "_FIND_MEMBERS", 0.1)
    a = await start_node("a")
    async with (
        command.serving(find, "127.0.0.1", 0, StatusSettings(), allow_changes=False) as url,
        httpx.AsyncClient(trust_env=False, timeout=60) as http,
    ):
        await start_node("b", seeds=(a,))
        await eventually(lambda: "b" in seen)
        await a.aclose()
        async with asyncio.timeout(60):
            while await members_at(http, f"{url}api/overview") != ["b"]:
                await asyncio.sleep(0.1)
