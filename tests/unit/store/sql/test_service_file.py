"""What a URL leaves out comes from its service and from the variables, in libpq's order."""

from urllib.parse import parse_qsl, urlsplit

import pytest
from psycopg import pq

from clusterkit import ConfigError
from clusterkit.services.store.sql.url import parse_url

SERVICES = """\
# the first value counts
[other]
dbname=other
[shop]
host=db.internal
port=6432
user=app
dbname=from%service
dbname=later
password=p=ss#%word
sslmode=require
keepalives=1
[bare]
user=app
"""


@pytest.fixture(autouse=True)
def _services(tmp_path, monkeypatch):
    (tmp_path / "own").write_text(SERVICES)
    (tmp_path / "pg_service.conf").write_text("[system]\ndbname=system\n[shop]\ndbname=hidden\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "own"))
    monkeypatch.setenv("PGSYSCONFDIR", str(tmp_path))
    for name, value in {"PGDATABASE": "variable", "PGHOST": "elsewhere", "PGPORT": "7000"}.items():
        monkeypatch.setenv(name, value)


def settings(url):
    [dsn] = map(urlsplit, url.dsns)
    return dict(parse_qsl(dsn.query), dbname=dsn.path[1:].replace("%25", "%"))


@pytest.mark.parametrize("service", ["shop", "bare", "system", "other"])
def test_the_defaults_are_those_of_libpq(service, monkeypatch):
    monkeypatch.setenv("PGSERVICE", service)
    theirs = {option.keyword.decode(): option.val.decode() for option in pq.Conninfo.get_defaults() if option.val}
    for url in ("postgresql://", f"postgresql://?service={service}"):
        ours = settings(parse_url(url))
        assert ours.keys() >= {"host", "port", "dbname"}
        assert ours == {key: theirs[key] for key in ours}


def test_the_url_comes_first():
    url = parse_url("postgresql://me:secret@here:5000/mine?service=shop&ssl=verify-full")
    assert settings(url) == {"host": "here", "port": "5000", "dbname": "mine", "password": "secret", "sslmode": "verify-full"}  # fmt: skip
    assert (str(url), url.former) == ("postgresql://me@here:5000/mine", None)


def test_the_password_of_a_service_is_kept_out_of_messages():
    url = parse_url("postgresql://?service=shop")
    assert "word" not in url.without_secrets("p=ss#%word") + repr(url)


def test_the_former_url_has_no_database():
    url = parse_url("postgresql://here")
    assert (str(url), str(url.former)) == ("postgresql://here/variable", "postgresql://here/")


def test_a_complete_url_ignores_the_service_of_another_program(monkeypatch):
    monkeypatch.setenv("PGSERVICE", "shop")
    assert settings(parse_url("postgresql://here/mine")) == {"host": "here", "port": "7000", "dbname": "mine"}


def test_an_unknown_service_is_refused_unless_the_url_names_the_database():
    with pytest.raises(ConfigError, match="'shpo' is not defined"):
        parse_url("postgresql://?service=shpo")
    assert settings(parse_url("postgresql:///mine?service=shpo"))["dbname"] == "mine"


def test_a_key_in_another_letter_case_is_refused_without_its_value(tmp_path):
    (tmp_path / "own").write_text("[shop]\nhost=db.internal\nKeepalives=1\n[other]\nPASSWORD=secret\n")
    assert settings(parse_url("postgresql://?service=shop"))["host"] == "db.internal"
    with pytest.raises(ConfigError, match=r"PASSWORD.*write password") as raised:
        parse_url("postgresql://?service=other")
    assert "secret" not in str(raised.value)
