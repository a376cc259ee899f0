"""Every kind of block goes through the renderers, and users' text stays text."""

import html
import json
import typing

import pytest

from manyhands._internal.reports.document import (
    Chart,
    CodeBlock,
    Collapsed,
    Definitions,
    Document,
    Element,
    FailureGroup,
    Point,
    Remark,
    Section,
    Sentences,
    Series,
    SideBySide,
    Verdict,
)
from manyhands._internal.reports.html import PageFrame, render_page
from manyhands._internal.reports.table import Table
from manyhands._internal.reports.terminal import render_json, render_text

TEXT = "<b>[red]{{ 7 * 7 }}&"
#: Each block, and how many of its strings are `TEXT` on a page.
BLOCKS = [
    (TEXT, 1),
    (Sentences([TEXT, TEXT]), 2),
    (Remark(TEXT, TEXT), 2),
    (CodeBlock(TEXT, TEXT), 2),
    (Definitions([(TEXT, TEXT)], TEXT), 3),
    (Table([TEXT, TEXT], [[TEXT, TEXT]], remarks=(TEXT,), title=TEXT), 7),
    (Chart("name", TEXT, TEXT, TEXT, (Series(TEXT, (Point(TEXT, 1.0),)),), note=TEXT), 7),
    (Verdict(TEXT, "supported", TEXT, TEXT), 3),
    (FailureGroup("failed", TEXT, (TEXT,), TEXT), 3),
    (Section(TEXT, [TEXT]), 3),
    (Collapsed(TEXT, [TEXT]), 2),
    (SideBySide([TEXT, TEXT]), 2),
]


def test_every_kind_of_block_has_an_example():
    assert {type(block) for block, _ in BLOCKS} == set(typing.get_args(Element))


@pytest.mark.parametrize(("block", "count"), BLOCKS, ids=[type(block).__name__ for block, _ in BLOCKS])
def test_markup_in_a_block_is_shown_as_text(undrawn, block, count):
    page = render_page(Document([block]), PageFrame("window", "label", "title", "subtitle")).text
    assert "<b>" not in page
    assert page.count(html.escape(TEXT)) == count
    text = render_text(Document([block]))
    assert TEXT in text
    assert render_text(Document([block], styled=True)) == text


def test_sections_indent_their_blocks_and_tables_align():
    table = Table(("plan", "s"), [("a", "10"), ("longer", "2")], left=frozenset({0}))
    inner = Section("inner", [Definitions([("x", "1"), ("yz", "2")])], indent=4)
    lines = render_text(Document([Section("outer", [table, "", inner]), Section("", []), "end"])).splitlines()
    assert lines == [
        "outer",
        "  plan     s",
        "  a       10",
        "  longer   2",
        "",
        "  inner",
        "      x   1",
        "      yz  2",
        "end",
    ]


def test_control_characters_are_escaped_in_text_and_json():
    document = Document(["a\x1b[2J"], {"name": "a\x1b[2J"})
    assert render_text(document) == "a\\u001b[2J"
    assert "\x1b" not in render_json(document)
    assert json.loads(render_json(document)) == document.data
