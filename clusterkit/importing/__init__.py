"""How a program finds our names.

Read `exports`, which loads a package's public names lazily, and `moved`, which keeps those of earlier releases.
"""
