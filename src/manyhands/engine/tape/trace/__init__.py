"""Records the operators that torch dispatches for a step, with constant or symbolic sizes."""
