"""Check a request to train, start its workers, and bring back the result."""
