"""How values and live objects pass between the launcher and its workers."""
