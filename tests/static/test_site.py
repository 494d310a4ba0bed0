"""The site's menu is the complete table of contents, and the site builds without a broken link."""

import inspect
import re
import tomllib
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name

import pytest

import clusterkit
from docs.scripts import make_api_page
from docs.scripts.make_site import LINK, REFERENCE, RETURNED, ROOT, build, docstrings, files, menu, page, reference


def test_docs_contents_lists_every_page() -> None:
    listed = set(re.findall(r'= "([\w/-]+\.md)"', menu()))
    pages = {page for page in listed if not page.startswith("api/")} - {"index.md"}
    assert pages == {path.relative_to(ROOT / "docs").as_posix() for path in (ROOT / "docs").rglob("*.md")} | {
        "benchmarks/index.md",
        "examples/index.md",
    }


def test_the_reference_has_everything_that_is_exported() -> None:
    named = set(re.findall(r"^::: clusterkit\.[\w.]+\.(\w+)$", "".join(reference().values()), re.MULTILINE))
    named |= set(re.findall(r'"heading": "(\w+)"', "".join(reference().values())))
    current = set(clusterkit.__all__)
    assert "__version__" not in current  # `import *` would replace the version of a program
    assert named >= {*current, "cache_app", "lifespan", "SimCluster", "ChannelLayer", "TaskBackend"}


def test_the_api_page_starts_with_twenty_names_that_exist() -> None:
    names = re.findall(r"^\| `([\w.]+)` \|", make_api_page.text().split("\n## ")[1], re.MULTILINE)
    assert len(names) == 20
    for name in names:
        assert resolve_name(f"clusterkit.{name}")


@pytest.mark.parametrize("name", ["MessageNet", "Namespaces", "History", "linearizable"])
def test_the_projects_own_test_tools_are_importable_but_not_listed(name: str) -> None:
    assert resolve_name(f"clusterkit.testing:{name}")
    assert f"`{name}`" not in make_api_page.text()


def test_the_api_page_is_up_to_date() -> None:
    assert make_api_page.PAGE.read_text() == make_api_page.text(), "run python -m docs.scripts.make_api_page"


def test_each_name_of_the_api_page_has_a_sentence_and_its_source() -> None:
    rows = re.findall(r"^\| \[`([\w.]+)`\]\((\S+)\).*? \| (.+) \|$", make_api_page.text(), re.MULTILINE)
    listed = {(name, (make_api_page.PAGE.parent / link).resolve(), sentence) for name, link, sentence in rows}
    assert {name for name, _, _ in listed} >= set(clusterkit.__all__)
    assert all(file.is_file() and sentence.endswith(".") for _, file, sentence in listed)
    for value in (clusterkit.Node, clusterkit.job, clusterkit.Store, clusterkit.CallTimeout):
        sentence = make_api_page.first_sentence(value.__doc__ or "")
        assert (value.__name__, Path(inspect.getfile(value)).resolve(), sentence) in listed


@pytest.mark.parametrize(
    ("docstring", "sentence"),
    [
        ("One. Two.", "One."),
        ("It has two\n    lines.\n\n    More.", "It has two lines."),
        ("Waits 0.5 s for ``a. b`` or `Node.open`. More.", "Waits 0.5 s for `a. b` or `Node.open`."),
        ("An example follows::\n\n    run()", "An example follows."),
    ],
)
def test_the_first_sentence_of_a_docstring(docstring: str, sentence: str) -> None:
    assert make_api_page.first_sentence(docstring) == sentence


def sections_of_the_menu() -> dict[str, list[str]]:
    """Return the titles of the entries in each section."""
    sections = [section for entry in tomllib.loads(f"nav = {menu()}")["nav"] for section in entry.items()]
    return {name: [title for entry in listed for title in entry] for name, listed in sections[2:]}


def test_the_menu_has_one_entry_for_the_api() -> None:
    assert re.findall(r'"(API[^"]*)" =', menu()) == ["API reference"]


def test_the_menu_has_one_reference() -> None:
    sections = sections_of_the_menu()
    assert [name for name in sections if "reference" in name.lower()] == ["Reference"]
    assert "API reference" in sections["Reference"]


def test_the_menu_keeps_the_guides_to_actors_together() -> None:
    together = ["Actors", "Supervision", "Actors by key", "Streamed replies", "Stopping"]
    assert sections_of_the_menu()["The core"][:5] == together


def test_links_are_rewritten_to_the_paths_of_the_site() -> None:
    assert page("[a](../../README.md#speed) [b](../../examples/a.py) [c](actors.md)", "docs/guides/web.md") == (
        "[a](../index.md#speed) [b](../examples/a.py) [c](actors.md)"
    )
    assert page("[a](docs/guides/web.md) [b](examples/README.md)", "README.md") == (
        "[a](guides/web.md) [b](examples/index.md)"
    )
    assert page("[a](../docs/guides/web.md) [b](pool.py) [c](scores/)", "examples/README.md") == (
        "[a](../guides/web.md) [b](pool.py) c"
    )
    assert page(r"| `a \| b` |", "README.md") == "| `a | b` |"


def test_guides_and_the_index_link_to_the_docstrings() -> None:
    assert page("[a](../reference/api.md#jobs-and-cron)", "docs/guides/jobs.md") == "[a](../api/jobs.md)"
    index = page(make_api_page.text(), "docs/reference/api.md")
    assert re.findall(r"\(\.\./api/(\w+)\.md\)", index) == list(REFERENCE)


@pytest.mark.parametrize(
    ("name", "file", "place"),
    [
        ("job", "jobs/declaring/definition.py", "jobs.md#clusterkit.jobs.declaring.definition.job"),
        ("Node.stop", "node/node.py", "node.md#clusterkit.node.node.Node.stop"),
        ("node.stop(ref)", "node/node.py", "node.md#clusterkit.node.node.Node.stop"),
        ("Node.stop", "sync/cluster.py", "sync.md#clusterkit.sync.cluster.Node.stop"),
        ("sync.Node", "sync/cluster.py", "sync.md#clusterkit.sync.cluster.Node"),
        ("web.lifespan", "web/application.py", "web.md#clusterkit.web.application.lifespan"),
        ("contrib.django.Cache", "contrib/django/cache.py", "contrib.md#clusterkit.contrib.django.cache.Cache"),
        ("node.actors", "services/keyed/classes.py", "keyed.md#clusterkit.services.keyed.classes.ActorClasses"),
        ("node.ring.join", "core/gossip/ring.py", "gossip.md#clusterkit.core.gossip.ring.GossipRing.join"),
        ("Config.copies", "config.py", "config.md#clusterkit.config.Config.copies"),
        ("Jobs.list", "jobs/producing/queue.py", "jobs.md#clusterkit.jobs.member.Jobs.list"),
        ("node.jobs.list", "jobs/producing/queue.py", "jobs.md#clusterkit.jobs.member.Jobs.list"),
        ("RunningJob.step", "jobs/running/steps.py", "jobs.md#clusterkit.jobs.running.context.RunningJob.step"),
    ],
)
def test_a_link_from_a_name_to_its_source_leads_to_its_docstring(name: str, file: str, place: str) -> None:
    assert page(f"[`{name}`](../../clusterkit/{file})", "docs/guides/web.md") == f"[`{name}`](../api/{place})"
    assert page(f"[`{name}`](clusterkit/{file})", "README.md") == f"[`{name}`](api/{place})"


@pytest.mark.parametrize(
    ("name", "file", "problem"),
    [
        ("Node.stopp", "node/node.py", "does not show"),
        ("Node.spawn", "node/node.py", "does not show"),
        ("Node._jobs", "node/node.py", "does not show"),
        ("Lifecycle", "node/lifecycle.py", "does not show"),
        ("TaskBackend.enqueue", "contrib/django/task_backend.py", "does not show"),
        ("job", "jobs/member.py", "defined in clusterkit/jobs/declaring/definition.py"),
        ("sync.Node", "node/node.py", "defined in clusterkit/sync/cluster.py"),
        ("node.jobs.list", "jobs/member.py", "defined in clusterkit/jobs/producing/queue.py"),
    ],
)
def test_a_wrong_link_to_a_docstring_is_an_error(name: str, file: str, problem: str) -> None:
    with pytest.raises(ValueError, match=f"docs/guides/web.md: .*{problem}"):
        page(f"[`{name}`](../../clusterkit/{file})", "docs/guides/web.md")


def test_other_links_into_the_package_become_text() -> None:
    links = {"the source": "errors.py", "`errors.py`": "errors.py", "`alerts.yml`": "metrics/alerts.yml"}
    for label, file in links.items():
        assert page(f"[{label}](../../clusterkit/{file})", "docs/guides/web.md") == label


def test_every_link_to_a_docstring_names_what_the_reference_shows_and_its_file() -> None:
    problems = []
    for path in (path for _, path in files() if path.suffix == ".md"):
        for link in LINK.finditer(path.read_text(encoding="utf-8")):
            try:
                page(link[0], path.relative_to(ROOT).as_posix())
            except ValueError as error:
                problems.append(str(error))
    assert not problems, "\n".join(problems)


def test_the_site_has_no_scripts_that_make_pages() -> None:
    assert not [place for place, _ in files() if place.startswith("scripts/")]


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("zensical"), reason="needs the extra [docs]")
def test_the_site_builds_without_a_broken_link(tmp_path: Path) -> None:
    build(tmp_path)
    node = (tmp_path / "site" / "api" / "node.html").read_text(encoding="utf-8")
    assert "async with" in node
    assert 'id="clusterkit.node.node.Node.start"' in node
    assert 'id="clusterkit.node.node.Node.spawn"' not in node
    store = (tmp_path / "site" / "api" / "store.html").read_text(encoding="utf-8")
    assert "node.store(...)" in store
    assert not re.search(r">\s*__call__\s*<", store)
    pages = "".join(path.read_text(encoding="utf-8") for path in (tmp_path / "site" / "api").glob("*.html"))
    members = re.findall(r'<h3 id="clusterkit\.[\w.]+\.(\w+\.\w+)"', pages)
    assert [name for name in members if name.startswith("GossipRing.")][:2] == ["GossipRing.join", "GossipRing.leave"]
    assert {"Member.state", "Member.meta", "GossipRing.announce", "Client.lock", "Stores.export"} <= set(members)
    assert {"Supervisor.strategy", "Supervisor.start_child"} <= set(members)
    assert not {"GossipRing.presence", "GossipRing.first_start", "Jobs.producer", "Node._jobs"} & set(members)
    for classes in RETURNED.values():
        for path, names in classes.items():
            assert {f"{path.rpartition('.')[2]}.{name}" for name in names.split()} <= set(members)

    # The quick tests find the docstrings in the source, and must agree with what the site has made of it.
    anchors = {
        f"docs/api/{path.stem}.md#{anchor}"
        for path in (tmp_path / "site" / "api").glob("*.html")
        for anchor in re.findall(r'<h[23] id="(clusterkit\.[\w.]+)"', path.read_text(encoding="utf-8"))
    }
    assert anchors == {docstring.place for found in docstrings().values() for docstring in found}
