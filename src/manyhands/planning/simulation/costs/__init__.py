"""The virtual time that computation, compression and communication take."""
