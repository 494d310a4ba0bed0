"""The benchmarks of benchmarks/README.md. `benchmarks.report` shows how to write one."""

import os
import sys
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from pathlib import Path

# Some benchmarks import helpers from the folder `tests`. The rival vectorclock installs a package with that name, which
# Python would prefer, because the folder has no __init__.py.
_tests = ModuleSpec("tests", None, is_package=True)
_tests.submodule_search_locations = [str(Path(__file__).parents[1] / "tests")]
sys.modules.setdefault("tests", module_from_spec(_tests))

# Nodes without a database keep their jobs in memory. Unlike database="memory", this also suits earlier releases.
os.environ.setdefault("CLUSTERKIT_TEST_KEEPS", "memory")
