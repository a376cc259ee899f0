"""Present results as text, JSON and HTML.

Start with `document`, which defines a `Document` of sentences, tables, charts and sections. The modules `terminal`
and `html` render it.
"""
