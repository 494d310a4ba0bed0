"""Topics: publish to all subscribers in the cluster, each message once and in the publisher's order."""
