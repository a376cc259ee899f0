"""``manyhands list``: list the names in every registry, or one kind in detail."""

import argparse

from manyhands.cli.arguments.parser import Parser
from manyhands.cli.output import CommandResult

#: The kinds that ``manyhands list`` can list.
KINDS = (
    *("strategies", "aggregations", "compressors", "transports", "models", "data", "losses", "metrics", "optimizers"),
    *("schedules", "engines", "operators", "partitions", "schemes", "pipelines", "clusters", "formulas"),
    *("stragglers", "failures"),
)


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands list`` to the parser."""
    parser.add_argument("kind", nargs="?", default=None, metavar="KIND", help=", ".join(KINDS))


def execute(args: argparse.Namespace) -> CommandResult:
    """List the names in all registries, or describe the entries of one kind."""
    from manyhands.cli.diagnostics import listing
    from manyhands.cli.diagnostics.listing import build_details_document, build_names_document

    if args.kind is None:
        return CommandResult(build_names_document(listing.list_names_by_kind()))
    return CommandResult(build_details_document(args.kind, listing.describe_entries(args.kind)))
