"""The TLS settings of a connection to PostgreSQL."""

import pytest

from clusterkit.base.redaction import Hidden
from clusterkit.core.transport.postgres_tls import tls_of


@pytest.mark.parametrize("option", ["sslrootcert", "sslcert"])
def test_a_missing_file_matters_only_with_tls(tmp_path, option):
    dsn = f"postgresql://db/shop?{option}={tmp_path / 'missing'}&sslmode="
    assert tls_of(Hidden(f"{dsn}disable"))[0] == "disable"
    with pytest.raises(FileNotFoundError):
        tls_of(Hidden(f"{dsn}require"))
