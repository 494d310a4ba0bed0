"""The contexts file as users have it stored."""

from pathlib import Path

import pytest

from clusterkit.cli.ask.context import Context, Contexts, path_of, read

SAMPLE = """\
# Written by `clusterkit context`; comments are not kept.
current = "staging"

[contexts."staging"]
host = "10.0.0.7"
port = 7030
instance = "alpha"
cookie_file = "/secret/cookie"
tls_cert = "/tls/cert"
tls_key = "/tls/key"
tls_ca = "/tls/ca"

[contexts."my shop"]
group = "shop"
"""


@pytest.mark.stored
def test_a_stored_file_is_read_with_all_its_keys(tmp_path: Path) -> None:

    file = path_of({"XDG_CONFIG_HOME": str(tmp_path)})
    file.parent.mkdir(mode=0o700)
    file.touch(mode=0o600)
    file.write_text(SAMPLE)
    staging = Context("10.0.0.7", 7030, "alpha", "/secret/cookie", "/tls/cert", "/tls/key", "/tls/ca")
    assert read(file) == Contexts({"staging": staging, "my shop": Context(group="shop")}, "staging")
