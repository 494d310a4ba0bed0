"""No module imports another one in a loop, imports for type checkers included.

The contracts in pyproject.toml leave those out, because pure modules name `random.Random` as a type.
"""

from graphlib import TopologicalSorter

import grimp


def test_no_imports_form_a_loop_not_even_for_types() -> None:
    graph = grimp.build_graph("clusterkit", exclude_type_checking_imports=False, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in sorted(graph.modules)}
    TopologicalSorter(imports).prepare()  # raises `CycleError`, which names the loop
