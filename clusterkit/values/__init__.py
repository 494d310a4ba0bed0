"""Users' values as bytes: in messages, saved state, jobs and steps. This package is pure.

Read `clusterkit.values.codecs.base`, `clusterkit.values.annotations` and `clusterkit.values.payload` first.
"""

from typing import TYPE_CHECKING

from clusterkit.importing.exports import lazy_exports

if TYPE_CHECKING:
    from clusterkit.values.codecs.objects import register_type as register_type
    from clusterkit.values.message_types import message as message
else:
    __getattr__, __dir__ = lazy_exports(__name__)
