"""The wire format, without I/O: payloads, messages, signed records, sessions, handshake (docs/contributing/wire.md).

Read `clusterkit.wire.messages`, `clusterkit.wire.record` and `clusterkit.wire.session` first.
"""

from typing import TYPE_CHECKING

from clusterkit.importing.exports import lazy_exports

if TYPE_CHECKING:
    from clusterkit.wire.codec_objects import register_type as register_type
    from clusterkit.wire.message_types import message as message
else:
    __getattr__, __dir__ = lazy_exports(__name__)
