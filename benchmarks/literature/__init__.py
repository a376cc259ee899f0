"""The claims of single papers."""
