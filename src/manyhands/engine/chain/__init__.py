"""The native engine for models that are a chain of torch's own layers: one program that runs no Python."""
