"""How a node's requests reach the replicas of the ring's store: routing, batching, listings and watches."""
