"""Results as documents, and their rendering as terminal text, JSON, HTML and charts."""
