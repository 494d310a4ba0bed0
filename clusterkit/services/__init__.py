"""The services that a node builds on the core, one in each folder.

`store` comes first, because most of the others keep their state in it. The job queue is built on these services, and
is in `clusterkit.jobs`, from where programs import it.
"""
