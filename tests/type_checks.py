"""A plugin that makes the pure modules check their declared types while tests run. It loads before the library."""

import sys

from jaxtyping import install_import_hook

#: Not those whose signatures name protocols.
MODULES = ["_internal.registry", "_internal.grammar"]
MODULES += ["communication.topology", "communication.reduction", "communication.graphs"]
#: jaxtyping's loader passes an argument to importlib that Python 3.15 has removed.
IS_SUPPORTED = sys.version_info < (3, 15)

if IS_SUPPORTED:
    install_import_hook([f"manyhands.{name}" for name in MODULES], "tests.check_types")
