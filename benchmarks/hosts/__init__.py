"""Several hosts, as network namespaces of this machine. These need root."""
