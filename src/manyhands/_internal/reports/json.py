"""Render a document as the JSON that ``--json`` prints."""

from manyhands._internal.records import format_json
from manyhands._internal.reports.document import Document
from manyhands.errors import escape_controls


def render_json(document: Document) -> str:
    """Render the document's data as valid JSON that is safe to print on a terminal."""
    return escape_controls(format_json(document.data, indent=2))
