"""The process that the package runs in: forks, signals, logging, and the keeper of a worker.

Each module stands alone. Start with `clusterkit.base.system.forks`, which says what a forked child may use.
"""
