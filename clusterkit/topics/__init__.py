"""Publish and subscribe across the cluster (docs/guides/topics.md).

Read `clusterkit.topics.topic`, `clusterkit.topics.publisher` and `clusterkit.topics.receiver` first.
"""

from typing import TYPE_CHECKING

from clusterkit.importing.exports import lazy_exports

if TYPE_CHECKING:
    from clusterkit.topics.delivery import Sent as Sent
    from clusterkit.topics.interest import Subscriber as Subscriber
    from clusterkit.topics.presence import Joined as Joined
    from clusterkit.topics.presence import Left as Left
    from clusterkit.topics.presence import Presence as Presence
    from clusterkit.topics.subscription import Subscription as Subscription
    from clusterkit.topics.subscription import TopicMessage as TopicMessage
    from clusterkit.topics.topic import Topic as Topic
else:
    __getattr__, __dir__ = lazy_exports(__name__)
