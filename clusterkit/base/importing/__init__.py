"""The import machinery of clusterkit: lazy exports and providers.

Read `exports`, which loads a package's public names lazily.
`providers` lets a lower layer use a module of a higher layer without importing it directly.
"""
