"""Who may use a mounted dashboard, and how it is mounted."""

import re
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from fastapi import FastAPI, HTTPException
from starlette.responses import RedirectResponse

import clusterkit
import clusterkit.web
from clusterkit import ConfigError
from clusterkit.dashboard.views import VIEWS
from tests.conftest import COOKIE

pytestmark = pytest.mark.quick

STATIC = Path(clusterkit.__file__).parent / "dashboard" / "static"


def client_of(app):
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop.example")


def mounted(prefix="/cluster", **options):
    app = FastAPI()
    app.mount(prefix, clusterkit.dashboard.app(**{"authorize": lambda _: True} | options))
    return client_of(app)


async def members_at(http, url):
    while not (cluster := (await http.get(url)).json()["cluster"])["data"]:
        pass  # each request waits for the cluster
    return [member["name"] for member in cluster["data"]["members"]]


@pytest.mark.parametrize("prefix", ["/cluster", "/a/b c", ""])
async def test_the_page_and_its_files_are_served_under_any_prefix(prefix):
    async with mounted(prefix) as http:
        page = await http.get(prefix or "/", follow_redirects=True)
        assert "default-src 'none'" in page.headers["content-security-policy"]
        assert "unsafe" not in page.headers["content-security-policy"]
        for name in re.findall(r'(?:href|src)="(.*?)"', page.text):
            assert (await http.get(page.url.join(name))).content == (STATIC / name).read_bytes()
        for name in ("nothing.js", "%2e%2e/server.py", "views", "api/nothing"):
            assert (await http.get(f"{prefix}/{name}")).status_code == 404


async def test_the_dashboard_shows_the_applications_node_or_a_remote_cluster(start_node):
    other = await start_node("other")
    app = FastAPI(lifespan=clusterkit.web.lifespan("own@127.0.0.1:0", cookie=COOKIE))
    own = clusterkit.dashboard.app(authorize=lambda _: True)
    remote = clusterkit.dashboard.app(f"127.0.0.1:{other.id.port}", cookie=COOKIE, authorize=lambda _: True)
    app.mount("/own", own)
    app.mount("/remote", remote)
    async with client_of(app) as http:
        assert "clusterkit.web.lifespan" in (await http.get("/own/api/overview")).json()["cluster"]["error"]
        async with app.router.lifespan_context(app):
            await app.state.node.ring.join("own")
            assert await members_at(http, "/own/api/overview") == ["own"]
            assert await members_at(http, "/remote/api/overview") == ["other"]
            await own.aclose()
            await remote.aclose()


async def refuses(_request):
    return False


def challenges(_request):
    raise HTTPException(401, headers={"www-authenticate": "Basic"})


@pytest.mark.parametrize(
    ("authorize", "status"),
    [
        (lambda _: None, 403),
        (refuses, 403),
        (lambda request: refuses(request), 403),  # noqa: PLW0108 - a plain function that returns a coroutine
        (lambda _: RedirectResponse("/login"), 307),
        (challenges, 401),
    ],
)
async def test_authorize_guards_every_path(authorize, status):
    async with mounted(authorize=authorize, allow_changes=True) as http:
        for path in ("", "main.js", "nothing", *(f"api/{view}" for view in VIEWS)):
            assert (await http.get(f"/cluster/{path}")).status_code == status
        assert (await http.post("/cluster/api/changes/free", json={"subject": "a"})).status_code == status


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"host": "localhost:9000"}, 200),
        ({"host": "[::1]:9000"}, 200),
        ({"host": "rebound.example"}, 403),
        ({"host": "127.0.0.1.rebound.example"}, 403),
        ({"host": "["}, 403),
        ({"origin": "http://shop.example"}, 200),
        ({"origin": "http://shop.example:81"}, 403),
        ({"origin": "null"}, 403),
        ({"origin": "https://proxy.example", "sec-fetch-site": "same-origin"}, 200),
        ({"sec-fetch-site": "same-site", "sec-fetch-dest": "script"}, 403),
        ({"sec-fetch-site": "cross-site", "sec-fetch-dest": "iframe"}, 403),
        ({"sec-fetch-site": "cross-site", "sec-fetch-dest": "document"}, 200),
    ],
)
async def test_host_and_origin_are_checked(headers, status):
    async with mounted(hosts=["Shop.example"]) as http:
        assert (await http.get("/cluster/", headers=headers)).status_code == status


async def test_a_change_needs_permission_a_post_and_json_from_the_own_page():
    url, admin = "/cluster/api/changes/free", {"x-role": "admin"}
    async with mounted(allow_changes=lambda request: request.headers.get("x-role") == "admin") as http:
        assert (await http.post(url, json={"subject": "a"})).status_code == 403
        http.headers.update(admin)
        assert (await http.get(url, params={"subject": "a"})).status_code == 405
        assert (await http.post(url, data={"subject": "a"})).status_code == 415
        assert (await http.post(url, json={"subject": "a"}, headers={"origin": "http://other"})).status_code == 403
        assert (await http.post(url, json={"subject": "a" * 20_000})).status_code == 413
        for body in (b"", b"[]", b'{"subject": 1}', b"\xff", b"[" * 10_000):
            assert (await http.post(url, content=body, headers={"content-type": "application/json"})).status_code == 400


@pytest.mark.parametrize(
    "options",
    [
        {"authorize": None},
        {"authorize": True},
        {"allow_changes": "no"},
        {"hosts": "a"},
        {"cookie": COOKIE},
        {"target": 7},
    ],
)
def test_bad_arguments_are_refused(options):
    with pytest.raises(ConfigError):
        clusterkit.dashboard.app(**{"authorize": refuses} | options)


def test_the_page_writes_no_markup_and_names_no_other_site():
    for path in STATIC.rglob("*.*"):
        text = path.read_text(encoding="utf-8").replace("http://www.w3.org/2000/svg", "")
        assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|\beval\(|https?://|@import", text), path


@pytest.mark.slow
@pytest.mark.parametrize(("missing", "printed"), [("click", ""), ("starlette", "pip install starlette")])
def test_the_dashboard_needs_only_starlette_and_reports_when_it_is_missing(missing, printed):
    program = f"import sys, clusterkit; sys.modules[{missing!r}] = None; clusterkit.dashboard.app(authorize=bool)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False)
    assert bool(done.returncode) == bool(printed)
    assert printed in done.stderr


@pytest.mark.slow
def test_the_wheel_has_the_files_of_the_page():
    from hatchling.builders.wheel import WheelBuilder  # noqa: PLC0415

    packed = {Path(file.path) for file in WheelBuilder(str(STATIC.parents[2])).recurse_included_files()}
    assert packed >= set(STATIC.rglob("*.*"))
