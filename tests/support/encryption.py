"""Runs the tests of signed records with encrypted ones too."""

import hmac
from contextlib import contextmanager
from typing import NamedTuple

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from clusterkit.core.transport import links
from clusterkit.core.transport.encrypting import encryption_of
from clusterkit.core.wire.channel import Channel
from clusterkit.core.wire.encryption import EncryptedReader, EncryptedWriter
from clusterkit.core.wire.record import RecordReader, RecordWriter


class Mode(NamedTuple):
    is_encrypted: bool
    writer: type[RecordWriter]
    reader: type[RecordReader]

    def record(self, key, number, payload):
        """Seal one of the first 1,024 records as the wire page says, without the package's code."""
        length = len(payload).to_bytes(4, "big")
        if self.is_encrypted:
            cipher = AESGCM(hmac.digest(key, b"clusterkit/2 key\0\1", "sha256"))
            return length + cipher.encrypt(number.to_bytes(12, "big"), payload, length)
        return length + payload + hmac.digest(key, number.to_bytes(8, "big") + length + payload, "sha256")[:16]


SIGNED, ENCRYPTED = Mode(False, RecordWriter, RecordReader), Mode(True, EncryptedWriter, EncryptedReader)
both_modes = pytest.mark.parametrize("mode", [SIGNED, ENCRYPTED], ids=["signed", "encrypted"])


@contextmanager
def encryption_required():
    """Let all nodes and clients of this process require encryption, and check that their connections had it."""
    seen, init = set(), Channel.__init__

    def noting(self, keys, **options):
        seen.add(keys.is_encrypted)
        init(self, keys, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(links, "encryption_of", lambda _, has_tls: encryption_of("required", has_tls=has_tls))
        patch.setattr(Channel, "__init__", noting)
        yield
    assert seen == {True}
