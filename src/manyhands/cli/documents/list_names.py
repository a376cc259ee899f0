"""Present the entries of ``manyhands list``."""

from collections.abc import Mapping, Sequence

from manyhands._internal.grammar import format_value
from manyhands._internal.reports.document import Definitions, Document, Element, Section
from manyhands.cli.diagnostics.listing import NOTES_BY_KIND, EntryDetails


def build_names_document(names_by_kind: Mapping[str, Sequence[str]]) -> Document:
    """Build the output of ``manyhands list``: one line of registered names for each kind."""
    names = Definitions([(kind, ", ".join(entries)) for kind, entries in names_by_kind.items()])
    hint = "For details: manyhands list KIND. Give your own as my_pkg.module:name."
    return Document([names, "", hint], names_by_kind)


def build_details_document(kind: str, entries: Sequence[EntryDetails]) -> Document:
    """Build the output of ``manyhands list KIND``: each entry's options, description, properties and paper."""
    blocks: list[Element] = []
    for entry in entries:
        details = [entry.about, *(f"{name}: {value}" for name, value in entry.facts.items())]
        if entry.paper:
            details.append(entry.paper + (f" (survey §{entry.survey})" if entry.survey else ""))
        blocks += [Section(_format_signature(entry), details, indent=4), ""]
    blocks = [*blocks, NOTES_BY_KIND[kind]] if kind in NOTES_BY_KIND else blocks[:-1]
    return Document(blocks, {kind: [entry.as_dict() for entry in entries]})


def _format_signature(entry: EntryDetails) -> str:
    inner = [
        name if default is ... else f"{name}={format_value(default)}" for name, default in entry.parameters.items()
    ]
    return f"{entry.name}({', '.join(inner)})" if inner else entry.name
