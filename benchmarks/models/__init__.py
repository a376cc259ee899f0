"""The models that more than one benchmark trains."""
