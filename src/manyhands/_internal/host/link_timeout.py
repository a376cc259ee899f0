"""How long another host may be silent before it counts as lost."""

from collections.abc import Mapping

from manyhands.errors import BadInput

LINK_TIMEOUT_VARIABLE = "MANYHANDS_LINK_TIMEOUT"
#: Linux sends probes at intervals of 1 to 32,767 s.
LINK_TIMEOUTS_S = range(10, 86_401)


def read_link_timeout_s(variables: Mapping[str, str]) -> int:
    """Return the seconds that the user has set, or 0."""
    if not (text := variables.get(LINK_TIMEOUT_VARIABLE)):
        return 0
    if not (text.isdecimal() and int(text) in LINK_TIMEOUTS_S):
        raise BadInput(
            f"{LINK_TIMEOUT_VARIABLE}={text}: it is the number of seconds for which a host may be silent, an integer "
            f"from {LINK_TIMEOUTS_S[0]} to {LINK_TIMEOUTS_S[-1]}."
        )
    return int(text)
