"""What the native engine gains in one process."""
