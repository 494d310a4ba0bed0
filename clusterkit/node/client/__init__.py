"""Clients: programs that use a cluster without being members of it.

A client has the same `Store`, `Topic`, `Lock`, `Actors` and `Ref` objects as a node. Only what is below them differs: each
operation is a request to the gateway of one member, which performs it with its own node.

====================  ===================================================  =============================
object                below it, on a client                                on the member
====================  ===================================================  =============================
`Store`               a `Backend` (`clusterkit.node.client.stores`)             its own back end
`Lock`                `Registers` (`clusterkit.node.client.locks`)              its own registers
`Topic`               a publisher and feeds (`clusterkit.node.client.topics`)   its own topics
`Ref` and `Actors`    a kernel that relays (`clusterkit.node.client.actors`)    its own kernel and key routes
====================  ===================================================  =============================

Values stay packed on the member, so it needs none of the client's classes. Read `clusterkit.node.client.client` first,
then `clusterkit.node.client.connector` (fail-over) and `clusterkit.node.client.gateway` (the member's side).
`clusterkit.node.client.handover` explains how messages keep their order through a fail-over.
"""
