"""The step ``released`` runs an old test exactly if today's suite does not have it unchanged."""

import runpy

import pytest

from tests.support.pages import ROOT

FILE = "tests/integration/shop/test_cart.py"
RELEASE = {
    FILE: """
from tests.support.outer import helper
pytestmark = pytest.mark.simulation
LIMIT = 5
@pytest.mark.parametrize("size", [1, 2])
def test_add(size): assert add(size) == "pear"
def test_other(): read("samples", "cart.md", "project", "examples/till/run.py")
""",
    "tests/integration/shop/test_stock.py": 'def test_stock(): write("own/tasks.py", "running", ring="till")',
    "tests/integration/shop/project/tasks.py": "RETRIES = 3",
    "examples/till/run.py": "PAUSE = 1",
    "tests/integration/bank/test_pay.py": "def test_pay(): ...",
    "tests/integration/shop/conftest.py": "def pytest_configure(): hook()\ndef cart(): fixture()",
    "tests/integration/shop/samples/first.sql": "stored",
    "tests/conftest.py": "import tests.support.selection",
    "tests/support/selection.py": 'NAMED = ["tests/integration/shop/test_cart.py"]',
    "tests/support/outer.py": "from tests.support import inner",
    "tests/support/inner.py": "BOUND = 12",
    "docs/cart.md": "prose\n```python\nprogram()\n```",
}


@pytest.fixture
def released(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / ".ci")
    return runpy.run_path(str(ROOT / ".ci/released.py"))


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("import helper", "import helper, more  # a comment", []),
        ("def test_add", "@pytest.mark.slow\ndef test_add", []),
        ("def test_add", "@pytest.mark.essential\ndef test_add", []),
        ("pytest.mark.simulation", "[pytest.mark.simulation, pytest.mark.quick]", []),
        ("def test_other", "def test_new(): ...\ndef test_other", []),
        ("hook()", "another()", []),
        ("prose", "other words", []),
        ("pear", "plum", [f"{FILE}::test_add"]),
        ("[1, 2]", "[1]", [f"{FILE}::test_add"]),
        ("def test_add", "@pytest.mark.long\ndef test_add", [f"{FILE}::test_add"]),
        ("test_other", "test_renamed", [f"{FILE}::test_other"]),
        ("def test_pay(): ...", "", ["tests/integration/bank/test_pay.py::test_pay"]),
        ("pytest.mark.simulation", "[pytest.mark.simulation, pytest.mark.long]", [FILE]),
        *((word, "other", [FILE]) for word in ("LIMIT", "BOUND", "stored", "program", "RETRIES", "PAUSE")),
        ("fixture", "other", [FILE, "tests/integration/shop/test_stock.py"]),
    ],
)
def test_an_edit_selects_the_old_tests_that_it_could_weaken(old, new, expected, released, tmp_path):
    for name, text in RELEASE.items():
        for folder, written in (("release", text), ("today", text.replace(old, new))):
            if written:
                (tmp_path / folder / name).parent.mkdir(parents=True, exist_ok=True)
                (tmp_path / folder / name).write_text(written)
    assert released["changed_tests"](tmp_path / "release", tmp_path / "today") == expected


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("from clusterkit.a.b import X", "from clusterkit.a.c.d import X"),
        ('setattr("clusterkit.a.b.X", "clusterkit.a.bb")', 'setattr("clusterkit.a.c.d.X", "clusterkit.a.bb")'),
        ("from clusterkit.a import b, e as f", "from clusterkit.a.c import d as b; from clusterkit.a import e as f"),
        ("from clusterkit.a import e, f", "from clusterkit.a import e, f"),
    ],
)
def test_the_imports_of_moved_modules_are_rewritten(old, new, released):
    assert released["rewrite_imports"](old, {"clusterkit.a.b": "clusterkit.a.c.d"}) == new
