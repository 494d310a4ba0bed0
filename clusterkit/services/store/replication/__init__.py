"""The asyncio driver of the replication protocol, and the file in which a member keeps its replicas."""
