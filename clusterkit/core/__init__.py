"""The core: messages between nodes, the ring of members, and actors.

From the bottom up: `values` and `wire` make the bytes, `transport` carries them, `kernel` routes messages to mailboxes,
`gossip` spreads the membership, and `actors` runs the handlers. `disk` and `processes` are their files and children.
docs/contributing/architecture.md follows one call and one ``ring.insert`` through these folders.
"""
