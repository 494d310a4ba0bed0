"""Membership of the ring: joining, failure detection and replicated member state (docs/guides/membership.md).

Read `ring`, the public API, first. `protocol`, `liveness` and `replication` are pure, and make the decisions. `driver`,
`join` and `seeds` connect them to the network, and `groups` is for nodes that have no address of their own.

A join takes these steps:

1. `join.JoinedRing` starts a `Membership` that lists only this node, and a `driver.MembershipDriver` that runs it.
2. `seeds.SeedDialer` dials the seeds. When a link opens, both ends send a `Hello`.
3. A member answers with a `HelloAck`, which carries the state of the ring, and tells the other members.
4. `Membership` merges that state and emits `Accepted`, which lets `join` return. It also dials the other members.
"""
