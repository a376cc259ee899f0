"""The content of a study's report: the HTML page, the table of configurations, and how the runs were measured."""
