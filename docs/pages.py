"""What the site has beside the pages of this folder: those of the repository's root, and the reference.

`mkdocs.yml` names this file as its hook and as an extension of the reference. Links that lead from the root into docs/
and back are made to fit the site, where all pages lie side by side; a link to source code becomes its text.
"""

from __future__ import annotations

import inspect
import re
from pathlib import Path
from typing import Any

import griffe
from mkdocs.structure.files import File

import manyhands
from manyhands.cli import options

ROOT = Path(__file__).parents[1]
#: By its name on the site.
FROM_ROOT = {
    "index.md": "README.md",
    **{name: name for name in ("CONTRIBUTING.md", "SECURITY.md", "CHANGELOG.md")},
}


def on_files(files: Any, config: Any) -> Any:
    """Add the pages that do not lie in docs/."""
    texts = {name: (ROOT / source).read_text(encoding="utf-8") for name, source in FROM_ROOT.items()}
    texts |= {"library.md": library(), "commands.md": commands()}
    for name, text in texts.items():
        files.append(File.generated(config, name, content=text))
    return files


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Lead each link to where its page lies on the site."""
    markdown = re.sub(r"\]\((?:\.\./|docs/)([\w.-]+\.md|[\w/-]+\.svg)", r"](\1", markdown)
    markdown = markdown.replace("](README.md", "](index.md")
    outside = "src|tests|benchmarks|examples|validation|LICENSE|CITATION"
    return re.sub(rf"\[([^]]+)\]\((?:\.\./)?(?:{outside})[^)]*\)", r"\1", markdown)


def library() -> str:
    """Return the reference of the stable API: ``manyhands.__all__``, and ``__all__`` of each module that it lists."""
    exports = [getattr(manyhands, name) for name in manyhands.__all__]
    parts = [
        "# Library",
        "Only the names on this page and those of `manyhands.integrations` are stable. Other modules may change.",
    ]
    for module in (manyhands, *filter(inspect.ismodule, exports)):
        parts.append(f"## {module.__name__}")
        for name in module.__all__:
            value = getattr(module, name)
            if not (inspect.ismodule(value) or name.startswith("_")):
                shows_members = name == "LoopWorker" or module is manyhands.extend
                options = "inherited_members: true" if shows_members else "members: false"
                parts.append(f"::: {module.__name__}.{name}\n    options: {{{options}}}")
    return "\n\n".join(parts) + "\n"


def commands() -> str:
    """What ``--help`` says of each command."""
    _, parsers = options.declare()
    told = (f"## {name}\n\n```text\n{parser.format_help()}```\n" for name, parser in parsers.items())
    return "\n".join(["# Commands\n", *told])


class Columns(griffe.Extension):
    """Makes a list of what a docstring has in two columns: names, and what each means."""

    def on_object(self, *, obj: griffe.Object, **_: Any) -> None:
        """Called for everything that has a docstring."""
        if obj.docstring is not None:
            obj.docstring.value = "\n\n".join(map(listed, obj.docstring.value.split("\n\n")))


def listed(paragraph: str) -> str:
    """A paragraph whose lines all keep to two columns, as a list; any other as it is."""
    first, *_ = lines = paragraph.split("\n")
    gap = re.match(r"\S.*?  +(?=\S)", first)
    if gap is None or any(line[gap.end() - 2 : gap.end()].strip() or not line[gap.end() :].strip() for line in lines):
        return paragraph
    items = []
    for line in lines:
        name, text = line[: gap.end()].strip(), line[gap.end() :]
        items.append(f"- **{name}**: {text}" if name else f"  {text}")
    return "\n".join(items)
