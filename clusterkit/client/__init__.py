"""Clients: programs that use a cluster without being members of it.

A client has the same `Store`, `Topic`, `Lock`, `Actors` and `Ref` objects as a node. Only what is below them differs: each
operation is a request to the gateway of one member, which performs it with its own node.

====================  ===================================================  =============================
object                below it, on a client                                on the member
====================  ===================================================  =============================
`Store`               a `Backend` (`clusterkit.client.stores`)             its own back end
`Lock`                `Registers` (`clusterkit.client.locks`)              its own registers
`Topic`               a publisher and feeds (`clusterkit.client.topics`)   its own topics
`Ref` and `Actors`    a kernel that relays (`clusterkit.client.actors`)    its own kernel and key routes
====================  ===================================================  =============================

Values stay packed on the member, so it needs none of the client's classes. Read `clusterkit.client.client` first, then
`clusterkit.client.connector` (fail-over) and `clusterkit.client.gateway` (the member's side).
`clusterkit.client.handover` explains how messages keep their order through a fail-over.
"""
