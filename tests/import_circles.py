"""A contract for import-linter: no circles among modules. Its own ``acyclic_siblings`` treats a folder as one module.

A module may import the packages that it lies in, whose ``__init__`` holds their registry; they are loaded first.
"""

import graphlib

from importlinter import Contract, ContractCheck, output


class NoCircles(Contract):
    def check(self, graph, verbose):
        imports = {
            name: {
                other
                for other in graph.find_modules_directly_imported_by(name)
                if not f"{name}.".startswith(f"{other}.")
            }
            for name in graph.modules
        }
        try:
            graphlib.TopologicalSorter(imports).prepare()
        except graphlib.CycleError as error:
            return ContractCheck(kept=False, metadata={"circle": error.args[1][::-1]})
        return ContractCheck(kept=True)

    def render_broken_contract(self, check):
        output.print_error(" -> ".join(check.metadata["circle"]))
