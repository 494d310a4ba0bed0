"""The settings of a node: its arguments, the CLUSTERKIT_* variables and the file that CLUSTERKIT_CONFIG names.

Read `node` first, which has the rules, then `variables` and `fields`. `reloading` follows the files of cookies and
certificates while the node runs. This file imports nothing, so that the command line starts quickly.
"""
