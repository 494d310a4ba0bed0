"""The membership protocol as a pure state machine: no I/O, no clock, and no randomness of its own.

Read `membership`, `events` and `messages` first. The machine combines the failure detector of
`clusterkit.core.gossip.liveness` with the member list of `clusterkit.core.gossip.replication`.
`clusterkit.core.gossip.driver` runs it.
"""
