"""Stores: values by key, with versions, watches and expiry. Today for one process: `clusterkit.store.local`."""
