"""The service registry: which member offers which service (docs/guides/registry.md).

Read `clusterkit.services.registry.services`, `clusterkit.services.registry.offers` and
`clusterkit.services.registry.own_services` first.
"""
