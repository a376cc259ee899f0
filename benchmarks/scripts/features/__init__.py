"""The programs of `benchmarks.commands.features`."""
