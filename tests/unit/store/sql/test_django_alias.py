"""An alias of Django's ``DATABASES`` as the database, and the variables of libpq that a URL does not follow."""

import os
from importlib import import_module
from types import SimpleNamespace
from urllib.parse import parse_qsl

import pytest

from clusterkit.errors import ConfigError
from clusterkit.services.store.sql.url import parse_url

ENTRY = {"ENGINE": "django.db.backends.postgresql", "NAME": "my shop/1", "USER": "a@b", "HOST": "db", "PORT": 5433}
URL = "postgresql://app@db/shop"


@pytest.fixture(autouse=True)
def _without_variables(monkeypatch):
    for name in [name for name in os.environ if name.startswith("PG")]:
        monkeypatch.delenv(name)


@pytest.fixture
def parse(monkeypatch):
    def parse(text="django:default", **changes):
        import_module("django.db.backends.postgresql.base")  # it must not keep the settings below
        monkeypatch.setattr("django.conf.settings", SimpleNamespace(DATABASES={"default": ENTRY | changes}))
        return parse_url(text)

    return parse


def parameters(url):
    return dict(parse_qsl(url.dsns[0].partition("?")[2]))


@pytest.mark.parametrize("password", ["p@ss/w?rd=1&x#y", " a+b %41 ", "é\n'\\"])
def test_a_password_arrives_whole_and_is_not_shown(parse, password):
    url = parse(PASSWORD=password)
    assert parameters(url) == {"host": "db", "port": "5433", "password": password}
    assert url.dsns[0].startswith("postgresql://a%40b@/my%20shop%2F1?")
    assert (url.secrets, url.former) == ((password,), None)
    assert password not in f"{url} {url!r}"


def test_the_options_of_libpq_are_kept_and_those_of_django_are_not(parse):
    own = {"pool": {"max_size": 4}, "cursor_factory": object, "isolation_level": 3, "MAX_CONNS": 4, "keepalives": 1}
    url = parse(HOST="/run/pg 1", PORT="", OPTIONS=own | {"sslmode": "require", "assume_role": "owner"})
    assert parameters(url) == {"host": "/run/pg 1", "sslmode": "require", "role": "owner"}


def test_parameters_after_the_alias_override_it(parse):
    url = parse("django:default?schema=jobs&port=5432")
    assert (url.schema, parameters(url)["port"]) == ("jobs", "5432")


def test_an_alias_has_the_search_path_that_django_has(parse, monkeypatch, tmp_path):
    (tmp_path / "services").write_text("[live]\nhost=other\ndbname=shop\noptions=-c search_path=b\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    monkeypatch.setenv("PGOPTIONS", "-c search_path=a")
    of_service = parse(NAME="", HOST="", OPTIONS={"service": "live"})
    urls = parse(), of_service, parse(OPTIONS={"options": "-c search_path=c"})
    assert [(parameters(url)["options"][-1], url.warnings) for url in urls] == [("a", ()), ("b", ()), ("c", ())]
    assert parameters(of_service)["host"] == "other"
    assert "service" in parse_url("postgresql://?service=live").warnings[0]


@pytest.mark.parametrize(
    ("text", "changes", "named"),
    [
        ("django:other", {}, "no alias 'other'.*'default'"),
        ("django://app:s3cret@db/shop", {}, "no alias"),
        ("django:default", {"ENGINE": "django.db.backends.sqlite3"}, "not PostgreSQL"),
        ("django:default", {"ENGINE": "missing"}, "ENGINE"),
        ("django:default", {"NAME": ""}, "NAME"),
        ("django:default?schema", {}, "value"),
    ],
)
def test_an_unusable_alias_is_refused(parse, text, changes, named):
    with pytest.raises(ConfigError, match=named) as refusal:
        parse(text, PASSWORD="s3cret", **changes)
    assert "s3cret" not in str(refusal.value)


@pytest.mark.parametrize(
    ("variable", "value", "remedy"),
    [
        ("PGOPTIONS", "-c search_path=staging", "?schema=public"),
        ("PGOPTIONS", "--SEARCH-PATH=staging", "?options=-csearch_path%3Dstaging"),
        ("PGHOSTADDR", "127.0.0.2", "?hostaddr=127.0.0.2"),
    ],
)
def test_a_variable_that_would_move_the_tables_only_warns(monkeypatch, variable, value, remedy):
    before = parse_url("postgresql:///shop")
    monkeypatch.setenv(variable, value)
    [warning] = (after := parse_url("postgresql:///shop")).warnings
    assert (after, variable in warning) == (before, True)
    assert parse_url(f"postgresql:///shop{remedy}").warnings == ()


@pytest.mark.parametrize(("value", "query", "timeout"), [("7", "", 7), ("7", "?connect_timeout=3", 3), ("x", "", None)])
def test_pgconnect_timeout_is_the_default_only_for_an_alias(parse, monkeypatch, value, query, timeout):
    before = parse_url(URL + query).connect_timeout
    monkeypatch.setenv("PGCONNECT_TIMEOUT", value)
    assert parse(f"django:default{query}").connect_timeout == timeout
    assert parse_url(URL + query).connect_timeout == before
