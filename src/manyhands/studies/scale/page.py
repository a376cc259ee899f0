"""The result of `scale` as one HTML file in the style of a study's report, which loads nothing and runs nothing."""

from __future__ import annotations

import base64
import hashlib
import re
from importlib import resources

from jinja2 import Environment, StrictUndefined

from manyhands.simulation.scaling import Scaling
from manyhands.studies.export import encodable
from manyhands.studies.report import html
from manyhands.studies.scale.findings import analyse


def page(scaling: Scaling) -> str:
    """The text of the HTML file."""
    analysis = analyse(scaling)
    style = resources.files("manyhands.studies.report").joinpath("style.css").read_text(encoding="utf-8")
    source = resources.files("manyhands.studies.scale").joinpath("page.html.j2").read_text(encoding="utf-8")
    template = Environment(autoescape=True, undefined=StrictUndefined, trim_blocks=True).from_string(source)
    text = template.render(
        title=scaling.title,
        analysis=analysis,
        figures=html.figures(analysis.charts, [curve.strategy for curve in scaling.curves]),
        style=style,
        bound=_keep_units,
        digest=base64.b64encode(hashlib.sha256(style.encode()).digest()).decode(),
    )
    return encodable(text) + "\n"


def _keep_units(text: str) -> str:
    """Keep a duration and its unit on one line."""
    return re.sub(r"(?<=\d) (?=([mµ]?s|min|h)\b)", "\N{NO-BREAK SPACE}", text)
