"""Build the user's model and data for the functions of `manyhands.api`, and check them before any work."""
