"""The side of a node that uses the ring's store: routing, batching, listings and watches."""
