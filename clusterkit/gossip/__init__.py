"""The ring of members: membership, failure detection, and gossip by which all members converge."""
