"""The life of one actor: it takes messages from its mailbox, runs their handlers, and stops.

Read `process` first, then `message_loop` and `dispatch`. For a stop, read the pure `stop_policy` and then `stopping`.
"""
