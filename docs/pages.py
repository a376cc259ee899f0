"""Stage the site's pages in build/docs: those of docs/ and the repository's root, and the generated reference.

    python docs/pages.py && mkdocs build

All pages of the site are in one folder, so links between the root and docs/ are rewritten. A link to source code
becomes plain text.
"""

from __future__ import annotations

import argparse
import html
import inspect
import re
import shutil
from pathlib import Path

import manyhands
from manyhands._internal.grammar import format_value
from manyhands.cli import options
from manyhands.cli.diagnostics import listing

ROOT = Path(__file__).parents[1]
STAGING_DIR = ROOT / "build" / "docs"
#: The source of each page in the repository's root, by its name on the site.
ROOT_PAGES = {
    "index.md": "README.md",
    **{name: name for name in ("CONTRIBUTING.md", "SECURITY.md", "CHANGELOG.md")},
}


def stage(folder: Path) -> None:
    """Replace ``folder`` with the sources of the site."""
    if folder.exists():
        shutil.rmtree(folder)
    shutil.copytree(ROOT / "docs", folder, ignore=shutil.ignore_patterns("*.py", "__pycache__"))
    for name, source in ROOT_PAGES.items():
        shutil.copyfile(ROOT / source, folder / name)
    for page in folder.glob("*.md"):
        page.write_text(rewrite_links(page.read_text(encoding="utf-8")), encoding="utf-8")
    (folder / "library.md").write_text(format_api_reference(), encoding="utf-8")
    (folder / "commands.md").write_text(format_command_reference(), encoding="utf-8")
    (folder / "names.md").write_text(format_name_reference(), encoding="utf-8")


def rewrite_links(markdown: str) -> str:
    """Point each link to its page on the site."""
    markdown = re.sub(r"\]\((?:\.\./|docs/)([\w.-]+\.md|[\w/-]+\.svg)", r"](\1", markdown)
    markdown = markdown.replace("](README.md", "](index.md")
    outside = "src|tests|benchmarks|examples|validation|LICENSE|CITATION"
    return re.sub(rf"\[([^]]+)\]\((?:\.\./)?(?:{outside})[^)]*\)", r"\1", markdown)


def format_api_reference() -> str:
    """Return the reference of the stable API: ``manyhands.__all__``, and ``__all__`` of each module that it lists."""
    exports = [getattr(manyhands, name) for name in manyhands.__all__]
    parts = [
        "# Library",
        "Only the names on this page and those of `manyhands.integrations` are stable. Other modules may change.",
    ]
    for module in (manyhands, *filter(inspect.ismodule, exports)):
        parts.append("## manyhands" if module is manyhands else f"## manyhands.{module.__name__.rpartition('.')[2]}")
        for name in module.__all__:
            value = getattr(module, name)
            if not (inspect.ismodule(value) or name.startswith("_")):
                shows_members = name == "LoopWorker" or module is manyhands.extend
                setting = "inherited_members: true" if shows_members else "members: false"
                parts.append(f"::: {module.__name__}.{name}\n    options: {{{setting}}}")
    return "\n\n".join(parts) + "\n"


def format_command_reference() -> str:
    """Return a section for each command, with its notes and a table for each group of its options."""
    _, parsers = options.build_parsers()
    parts = ["# Commands", options.EPILOG]
    for name, parser in parsers.items():
        parts += [f"## {name}", parser.description or "", f"```text\n{parser.format_usage()}```"]
        if notes := (parser.epilog or "").removesuffix(options.EPILOG):
            parts.append(html.escape(notes, quote=False))
        for group in parser._action_groups:
            shown = [a for a in group._group_actions if a.help != argparse.SUPPRESS and a.dest != "help"]
            if shown:
                rows = [format_option_row(action) for action in shown]
                parts.append("\n".join([f"| {group.title} | meaning |", "|---|---|", *rows]))
    return "\n\n".join(parts) + "\n"


def format_option_row(action: argparse.Action) -> str:
    """Return the table row of one option or positional argument."""
    usage = ", ".join(action.option_strings)
    if action.nargs != 0:
        usage = f"{usage} {action.metavar or action.dest.upper()}".strip()
    meaning = html.escape((action.help or "") % vars(action), quote=False)
    meaning = re.sub(r"([|*\[])", r"\\\1", " ".join(meaning.split()))
    return f"| `{usage}` | {meaning} |"


def format_name_reference() -> str:
    """Return a table for each registry, with the options and the paper of each entry."""
    parts = [
        "# Names and their options",
        "Options follow a name, as in `local(every=8)`. The tables show their defaults.",
    ]
    for kind in listing.list_names_by_kind():
        rows = ["| name | options | what it is |", "|---|---|---|"]
        for entry in listing.describe_entries(kind):
            given = [f"`{k}`" if v is ... else f"`{k}={format_value(v)}`" for k, v in entry.parameters.items()]
            about = f"{entry.about} {entry.paper}".replace("|", "&#124;").replace("[", "&#91;")
            rows.append(f"| `{entry.name}` | {', '.join(given)} | {about} |")
        parts += [f"## {kind.capitalize()}", f"`manyhands list {kind}` shows more.", "\n".join(rows)]
    return "\n\n".join(parts) + "\n"


if __name__ == "__main__":
    stage(STAGING_DIR)
