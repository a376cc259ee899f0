"""Present results as text, JSON and HTML.

document, table        the model: a `Document` of sentences, tables, charts and sections
terminal, json, html   its three renderers
charts, plan_picture   SVG drawings, with what they share in svg
formatting, csv        numbers as text, and rows as CSV
"""
