"""Stores: values by key, with versions, watches and expiry. docs/contributing/design/store.md explains the design.

Read `clusterkit.services.store.store`, `clusterkit.services.store.protocol.machine` and
`clusterkit.services.store.replication.member` first.

One put on a ring takes this path:

1. `Store.put` packs the value, and computes the partition of the key.
2. `client.router` knows or finds the partition's leader, and `client.batcher` sends all operations for that member together.
3. There, `replication.member` gives them to the state machine. `protocol.leadership` applies the change to the leader's replica.
4. `protocol.stream` sends it to the followers while `replication.journal` writes it to the leader's disk. Each follower
   (`protocol.follower`) applies it, and acknowledges it when it is on its own disk.
5. When a quorum has acknowledged it, the change is committed and the put returns.
"""
