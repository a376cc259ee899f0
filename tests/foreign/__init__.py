"""Other projects' tests as the oracle for `manyhands accelerate`; see ``python -m tests.foreign --help``."""
