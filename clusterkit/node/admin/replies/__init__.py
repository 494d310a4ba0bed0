"""The types of the command server's replies, for the code that builds them and the code that reads them.

Read `clusterkit.node.admin.replies.calls` first. The other modules have the types of one subject each.

At run time the replies are plain dictionaries, and a later release may add keys. The type of a row that is made from a
dataclass has only the keys that some reader uses.

A `NotRequired` key is present only where it applies. A key that is added to a reply is `NotRequired` too, for as long
as a supported release does not send it. A reader must check for such a key, which pyright verifies
(tests/static/test_reply_keys.py). In a type with ``total=False``, the request or another key decides which keys there
are.
"""
