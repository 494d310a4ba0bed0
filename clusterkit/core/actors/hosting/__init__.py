"""A node's side of its actors: `table` starts and finds them, and `capability` adds a feature to `Node`.

Actors and features know their node as a `clusterkit.core.actors.running.host.Host`.
"""
