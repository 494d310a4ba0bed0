"""The wire format, without I/O: messages, signed or encrypted records, sessions, handshake (docs/contributing/wire.md).

Read `clusterkit.wire.messages`, `clusterkit.wire.record` and `clusterkit.wire.session` first. The payloads inside
messages belong to `clusterkit.values`, whose public names earlier releases exported from here.
"""

from typing import TYPE_CHECKING

from clusterkit.importing.exports import lazy_exports

if TYPE_CHECKING:
    from clusterkit.values.codecs.objects import register_type as register_type
    from clusterkit.values.message_types import message as message
else:
    __getattr__, __dir__ = lazy_exports(__name__)
