"""The content of a study's report: its page, its table of cells, and the circumstances of its runs."""
