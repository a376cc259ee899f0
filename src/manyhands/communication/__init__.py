"""Communication between workers: collectives, transports, gradient compression and topologies.

Start with `communicator.Communicator`, the interface that strategies use. `transports` implements it and `compression`
reduces what is sent.

This package may import `tasks` and `_internal`.
"""

# The table is defined in the package of the same name: importing that submodule would overwrite a variable defined
# here.
from manyhands.communication.transports import get_transport, transports

__all__ = ["get_transport", "transports"]
