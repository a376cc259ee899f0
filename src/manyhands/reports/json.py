"""Render a document as the JSON that ``--json`` prints."""

from manyhands.errors import escape_controls
from manyhands.reports.document import Document
from manyhands.training.logging.run_log import format_json


def render_json(document: Document) -> str:
    """Render the document's data as valid JSON that is safe to print on a terminal."""
    return escape_controls(format_json(document.data, indent=2))
