"""Records a step with sizes that are expressions in symbols, which are derived and never fitted.

    nodes       lets torch's C++ compute with a `Size`, so that composite operators and backward formulas leave guards
    tracing     runs each operator on real tensors, and wraps its results in tensors with symbolic sizes
    views       derives the geometry of views; `shapes` and `layers` derive the shapes of new tensors
    functions   replaces the torch functions whose C++ needs plain integers

A rule runs after torch has accepted the recorded sizes, and guards whatever torch has checked. An operator without a
rule *pins* its sizes: it guards their exact values. A symbolic dim is at least 2, so it never broadcasts.
"""

from manyhands.engine.tape.trace.symbolic.tracing import SymbolicRecorder

__all__ = ["SymbolicRecorder"]
