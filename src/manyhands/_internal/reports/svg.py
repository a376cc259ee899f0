"""Write Matplotlib figures as SVG that can be embedded in the report's page and uses the reader's own font.

Matplotlib lays out text by the widths of its own DejaVu Sans, the widest of the usual sans-serif fonts, so that the
text fits in any other. Attributes replace ``style``, which the page's content-security policy rejects. Equal figures
give equal bytes.
"""

from __future__ import annotations

import contextlib
import io
import re
import warnings
from collections.abc import Iterator
from typing import TYPE_CHECKING
from xml.etree import ElementTree

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

FONT_SIZE_PX = 12  # font size in CSS pixels
TEXT_COLOR, MUTED_TEXT_COLOR, GRAY, GRID_COLOR, BACKGROUND_COLOR = "#1f2328", "#59636e", "#7d8590", "#e4e7eb", "#ffffff"
#: Okabe and Ito 2008, safe for color-blind readers. For dark mode page.css replaces each of them.
SERIES_COLORS = ("#0072b2", "#d55e00", "#009e73", "#b0568d", "#56b4e9", "#e69f00")
#: For further strategies, of a lightness that shows on white and dark backgrounds. They are always labeled.
EXTRA_SERIES_COLORS = (
    *("#7b5cd6", "#d62f4b", "#7f9a1e", "#9c6644", "#12a5b8", "#ee74b8", "#4c6ef5", "#3d8040"),
    *("#c238d0", "#f08a6c", "#a394e8", "#5fc05a", "#a8861a", "#3c7f86", "#c79a94", "#7fb5a2"),
)
#: For the parts of a stack, where colors stand for strategies.
STACK_SHADES = ("#b4bcc5", TEXT_COLOR, GRAY, MUTED_TEXT_COLOR, GRID_COLOR)

_FONTS = "system-ui, -apple-system, 'Segoe UI', Roboto, 'Helvetica Neue', Arial, sans-serif"
_RC_PARAMS = {
    "svg.fonttype": "none",  # text stays text
    "text.parse_math": False,
    "font.size": FONT_SIZE_PX,
    "figure.dpi": 72,  # a point is a pixel
    "text.color": TEXT_COLOR,
    "axes.edgecolor": GRAY,
    "axes.labelcolor": MUTED_TEXT_COLOR,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "axes.axisbelow": True,
    "grid.color": GRID_COLOR,
    "xtick.color": MUTED_TEXT_COLOR,
    "ytick.color": MUTED_TEXT_COLOR,
    "axes.titlecolor": MUTED_TEXT_COLOR,
    "axes.titlelocation": "left",
    "axes.titlesize": FONT_SIZE_PX,
    "errorbar.capsize": 3,
    "hatch.color": BACKGROUND_COLOR,
    "hatch.linewidth": 0.7,
    "legend.frameon": False,
    "lines.markeredgewidth": 1.2,
    "lines.markersize": 7,
}
_SVG_NAMESPACE, _XLINK_HREF = "{http://www.w3.org/2000/svg}", "{http://www.w3.org/1999/xlink}href"


@contextlib.contextmanager
def use_report_style() -> Iterator[None]:
    """Apply the report's Matplotlib style inside the context, overriding the user's configuration."""
    import matplotlib.style

    with matplotlib.style.context(["default", _RC_PARAMS]), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # letters that DejaVu Sans lacks, and axes too small for their labels
        yield


def create_canvas(width: float, height: float) -> tuple[Figure, Axes]:
    """Create an empty figure with CSS pixels as its unit, and the origin at the top left."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width / 72, height / 72))
    axes = figure.add_axes((0, 0, 1, 1), xlim=(0, width), ylim=(height, 0))
    axes.set_axis_off()
    return figure, axes


def replace_unprintable(text: str) -> str:
    """Replace characters that XML cannot contain by spaces."""
    return "".join(x if x.isprintable() else " " for x in text)


def render_svg(figure: Figure, prefix: str, *, title: str, description: str) -> str:
    """Render the figure as SVG text; element ids begin with ``prefix``, since a page has many figures."""
    buffer = io.StringIO()
    figure.savefig(buffer, format="svg", metadata={"Date": None})
    root = ElementTree.fromstring(buffer.getvalue())
    for parent in list(root.iter()):
        for child in list(parent):
            if child.tag.endswith(("metadata", "}style")):
                parent.remove(child)
    # Matplotlib's ids are random, or depend on digits that are not drawn. Nothing refers to a group.
    named = [node for node in root.iter() if "id" in node.attrib and not node.tag.endswith("}g")]
    ids = {node.attrib["id"]: f"{prefix}-{number}" for number, node in enumerate(named)}
    for node in root.iter():
        node.tag = node.tag.removeprefix(_SVG_NAMESPACE)
        node.attrib = dict(_convert_attributes(node, ids))
        if node.tag != "text":
            node.text = None
        node.tail = None
    width, height = (72 * inches for inches in figure.get_size_inches())
    root.attrib = {
        "xmlns": _SVG_NAMESPACE[1:-1],
        "viewBox": f"0 0 {width:g} {height:g}",
        "width": f"{width:g}",
        "height": f"{height:g}",
        "role": "img",
        "aria-label": replace_unprintable(f"{title}. {description}"),
        "font-family": _FONTS,
        "font-size": str(FONT_SIZE_PX),
    }
    title_node = ElementTree.Element("title")
    title_node.text = replace_unprintable(title)
    root.insert(0, title_node)
    return ElementTree.tostring(root, encoding="unicode")


def _convert_attributes(node: ElementTree.Element, ids: dict[str, str]) -> Iterator[tuple[str, str]]:
    styled = (part.split(":", 1) for part in node.get("style", "").split(";") if ":" in part)
    for key, value in {**node.attrib, **{k.strip(): v.strip() for k, v in styled}}.items():
        if key == "id":
            if value in ids:
                yield key, ids[value]
        elif key == _XLINK_HREF:
            yield "href", f"#{ids[value[1:]]}"
        elif key in ("d", "x", "y", "transform"):
            yield key, " ".join(re.sub(r"\d+\.\d+", lambda m: f"{float(m[0]):.1f}", value).split())
        elif key != "style" and not key.startswith("font"):
            yield key, f"url(#{ids[value[5:-1]]})" if value.startswith("url(#") else value
