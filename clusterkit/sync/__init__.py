"""clusterkit for synchronous code.

Each process has one background thread with an event loop, and everything here runs on it. Read `clusterkit.sync.loop`
first, then `clusterkit.sync.shared`.

The back ends in `clusterkit.contrib` use this internal interface::

    from clusterkit.sync import loop
    from clusterkit.sync.shared import SharedNode

    loop.run(coroutine)           # from any thread: block until the coroutine has run on the background loop
    await loop.arun(coroutine)    # the same from any event loop, also a short-lived one

    shared = SharedNode("shop", database="sqlite:///shop.db")    # opens nothing, so it is safe before a fork
    shared.run(lambda node: node.store("carts").get("ada"))
    await shared.arun(lambda node: node.topic("news").publish("hello"))
    node = await shared.node()    # on the background loop only

All `SharedNode` objects of one group in a process use the same `Node`. It opens on first use, and closes when the process
exits. A forked child opens its own, so keep whatever belongs to a node (subscriptions, tasks, stores) together with that
node, for example in a `weakref.WeakKeyDictionary`, and touch it on the background loop only.

``run`` raises `UsageError` in a thread whose event loop is running. A back end whose library makes blocking calls from
coroutines passes ``may_block_loop=True``.
"""
