"""The site's menu is the complete table of contents, and the site builds without a broken link."""

import inspect
import re
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name

import pytest

import clusterkit
from docs.scripts import make_api_page
from docs.scripts.make_site import REFERENCE, RETURNED, ROOT, build, files, menu, page, reference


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
    current = set(clusterkit.__all__) - {"Client"}  # the former name of AdminClient
    assert "__version__" not in current  # `import *` would replace the version of a program
    assert named >= {*current, "cache_app", "lifespan", "SimCluster", "ChannelLayer", "TaskBackend"}


def test_the_api_page_starts_with_twenty_names_that_exist() -> None:
    names = re.findall(r"^\| `([\w.]+)` \|", make_api_page.text().split("\n## ")[1], re.MULTILINE)
    assert len(names) == 20
    for name in names:
        assert resolve_name(f"clusterkit.{name}")


@pytest.mark.parametrize("name", ["MessageNet", "Namespaces", "History", "linearizable", "check_counter"])
def test_the_projects_own_test_tools_are_importable_but_not_listed(name: str) -> None:
    assert resolve_name(f"clusterkit.testing:{name}")
    assert f"`{name}`" not in make_api_page.text()


def test_the_api_page_is_up_to_date() -> None:
    assert make_api_page.PAGE.read_text() == make_api_page.text(), "run python -m docs.scripts.make_api_page"


def test_each_name_of_the_api_page_has_a_sentence_and_its_source() -> None:
    rows = re.findall(r"^\| \[`([\w.]+)`\]\((\S+)\).*? \| (.+) \|$", make_api_page.text(), re.MULTILINE)
    listed = {(name, (make_api_page.PAGE.parent / link).resolve(), sentence) for name, link, sentence in rows}
    assert {name for name, _, _ in listed} >= set(clusterkit.__all__) - {"Client"}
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


def test_the_menu_has_one_entry_for_the_api() -> None:
    assert re.findall(r'"(API[^"]*)" =', menu()) == ["API reference"]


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


def test_the_site_has_no_scripts_that_make_pages() -> None:
    assert not [place for place, _ in files() if place.startswith("scripts/")]


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("zensical"), reason="needs the extra [docs]")
def test_the_site_builds_without_a_broken_link(tmp_path: Path) -> None:
    build(tmp_path)
    node = (tmp_path / "site" / "api" / "node.html").read_text(encoding="utf-8")
    assert "async with" in node
    assert 'id="clusterkit.node.Node.start"' in node
    assert 'id="clusterkit.node.Node.spawn"' not in node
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
