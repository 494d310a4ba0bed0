"""The membership protocol as a pure state machine: no I/O, no clock, and no randomness of its own.

Read `membership`, `events` and `messages` first. The machine combines the failure detector of
`clusterkit.gossip.liveness` with the member list of `clusterkit.gossip.replication`.
`clusterkit.gossip.driver` runs it.
"""
