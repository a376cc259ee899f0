"""`manyhands run`: run a script on every worker, with its signals and standard streams."""
