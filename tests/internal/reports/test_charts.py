"""Any chart gives deterministic, well-formed SVG that the page's content-security policy allows."""

import math
import re
from xml.etree import ElementTree

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from manyhands._internal.reports.charts import (
    NARROW_WIDTH_PX,
    WIDE_WIDTH_PX,
    assign_strategy_colors,
    drop_undrawable_points,
    render_chart_svg,
)
from manyhands._internal.reports.document import Chart, Point, Series
from manyhands._internal.reports.formatting import format_number
from manyhands._internal.reports.svg import BACKGROUND_COLOR, SERIES_COLORS
from manyhands.parallel.strategies import strategies
from tests.matrices import halved
from tests.research.studies.fake_report import CHARTS, EVIL, series

SVG = "{http://www.w3.org/2000/svg}"
TAGS = {"svg", "g", "path", "defs", "use", "text", "title", "pattern", "rect", "clipPath"}
finite = st.floats(allow_nan=False, allow_infinity=False)
texts = st.text(max_size=40)


@st.composite
def points(draw):
    y = draw(finite)
    low, high = draw(st.sampled_from([(None, None), (y, y), (min(y, 0.0), max(y, 1.0))]))
    return Point(draw(st.one_of(finite, texts, st.integers(-5, 50))), y, low, high)


charts = st.builds(
    Chart,
    name=texts,
    title=texts,
    x=texts,
    y=texts,
    series=st.lists(
        st.builds(
            Series,
            name=texts,
            points=st.lists(points(), max_size=5).map(tuple),
            role=st.sampled_from(["measured", "ideal", "fit", "published", "simulated"]),
        ),
        max_size=4,
    ).map(tuple),
    kind=st.sampled_from(["lines", "points", "bars", "stack"]),
    log_x=st.booleans(),
    log_y=st.booleans(),
)


def chart(*pairs, **fields):
    return Chart(**{"name": "c", "title": "t", "x": "x", "y": "y", "series": tuple(series(*p) for p in pairs)} | fields)


def parse_and_check_svg(svg, prefix):
    """Parse the SVG, and assert that it has nothing that the page's content-security policy would block."""
    root = ElementTree.fromstring(svg)
    assert root.tag == f"{SVG}svg"
    assert root.get("role") == "img"
    ids = [node.get("id") for node in root.iter() if node.get("id")]
    assert len(set(ids)) == len(ids)
    assert all(x.startswith(f"{prefix}-") for x in ids)
    for node in root.iter():
        assert node.tag.removeprefix(SVG) in TAGS
        assert not {"style", "onload"} & node.attrib.keys()
        for key, value in node.attrib.items():
            assert set(re.findall(r"url\(#([^)]*)\)", value)) <= set(ids)
            assert key != "href" or value[1:] in ids
            if key in ("d", "x", "y"):
                assert not re.search("nan|inf", value), value
    assert "http" not in svg.replace("http://www.w3.org/2000/svg", "")
    return root


@pytest.mark.slow
@settings(max_examples=20, suppress_health_check=list(HealthCheck), deadline=None)
@given(charts, st.sampled_from([WIDE_WIDTH_PX, NARROW_WIDTH_PX]))
@example(chart(("a", [(1.0, 1e308), (2.0, -1e308)])), WIDE_WIDTH_PX)
@example(chart(("a", [(5e-324, 5e-324), (1e308, 1e308)]), log_x=True, log_y=True), WIDE_WIDTH_PX)
@example(chart(("a", [(1.0, 1e99), (2.0, -1e99), (3.0, 1e-99)])), WIDE_WIDTH_PX)
@example(chart(("a", [(1e-99, 1e-99), (1.0, 1e99), (1e99, 1.0)]), log_x=True, log_y=True), WIDE_WIDTH_PX)
@example(chart(("a", [(1.0, 1.0), (math.nextafter(1, 2), math.nextafter(1, 2))])), NARROW_WIDTH_PX)
@example(chart(("a", [("", 0.0)]), kind="bars"), NARROW_WIDTH_PX)
@example(chart(("$x^2$", [("$\\frac$", 1.0)]), title="\x00\ud800￿", kind="stack", log_y=True), WIDE_WIDTH_PX)
def test_any_finite_chart_can_be_drawn(example_chart, width):
    parse_and_check_svg(render_chart_svg(example_chart, width=width, prefix="p"), "p")


@pytest.mark.parametrize(
    ("width", "each"), halved([WIDE_WIDTH_PX, NARROW_WIDTH_PX], CHARTS), ids=lambda x: getattr(x, "name", None)
)
def test_each_kind_of_chart_is_small_and_the_same_every_time(each, width):
    svg = render_chart_svg(each, width=width)
    assert svg == render_chart_svg(each, width=width)
    parse_and_check_svg(svg, each.name)
    assert len(svg) < 30_000


def test_undrawable_points_are_dropped_and_counted():
    nan, inf = math.nan, math.inf
    example_chart = chart(("a", [(1, nan), (2, inf), (3, None), (4, 1.0), (nan, 1.0), (5, 2.0, nan, 3.0)]))
    left, count = drop_undrawable_points(example_chart)
    assert [p.x for p in left.series[0].points] == [4, 5]
    assert left.series[0].points[1].low is None
    assert count == 4
    logarithmic = chart(("a", [(0, 1.0), (1, 0.0), (2, -1.0), (3, 4.0)]), ("b", [(1, 0.0)]), log_x=True, log_y=True)
    left, count = drop_undrawable_points(logarithmic)
    assert [[p.x for p in s.points] for s in left.series] == [[3]]
    assert count == 4
    assert "4 values cannot be drawn" in render_chart_svg(logarithmic)


def test_a_chart_of_points_draws_each_of_many():
    points = tuple(Point(x, math.sin(x)) for x in range(100))
    assert render_chart_svg(Chart("a", "a", "x", "y", (Series("a", points),), "points")).count("<use ") >= 100


def test_empty_chart_shows_a_message():
    assert "There are no values to draw." in render_chart_svg(chart())
    assert "There are no values to draw." in render_chart_svg(chart(("a", [(1, math.nan)])))


def test_user_matplotlib_settings_do_not_affect_charts():
    import matplotlib

    before = dict(matplotlib.rcParams)
    expected = render_chart_svg(CHARTS[0])
    configured = {"lines.linewidth": 9, "savefig.bbox": "tight", "path.sketch": (1, 1, 1), "savefig.transparent": True}
    with matplotlib.rc_context(configured):
        assert render_chart_svg(CHARTS[0]) == expected
    assert dict(matplotlib.rcParams) == before


def test_two_drawings_of_one_chart_share_no_id():
    a, b = (render_chart_svg(CHARTS[4], prefix=p) for p in ("a", "b"))
    ids = [set(re.findall(r' id="([^"]+)"', svg)) for svg in (a, b)]
    assert all(ids)
    assert not ids[0] & ids[1]


def test_names_are_not_parsed_as_markup_or_math():
    svg = render_chart_svg(chart((EVIL, [(1, 1.0), (2, 2.0), (3, 2.0)]), ("$x$", [(1, 1.0), (2, 3.0)]), title=EVIL))
    root = parse_and_check_svg(svg, "c")
    assert root.find(f"{SVG}title").text == EVIL
    assert {"$x$", EVIL} <= {node.text for node in root.iter(f"{SVG}text")}


def find_series_colors(svg):
    """Return the series colors that the SVG's strokes and fills use."""
    return set(re.findall(r'(?:fill|stroke)="(#\w+)"', svg)) & set(SERIES_COLORS)


def test_strategy_has_the_same_color_in_every_chart():
    colors = assign_strategy_colors(["local", "local(every=4)", "gossip"])
    assert len(set(colors.values())) == 3
    lines = [(i, i) for i in range(3)]
    own = {colors["local(every=4)"]}
    assert find_series_colors(render_chart_svg(chart(("local(every=4) on gloo", lines)), colors=colors)) == own
    assert (
        find_series_colors(
            render_chart_svg(chart(("time", [("local(every=4) with 2 workers", 1.0)]), kind="bars"), colors=colors)
        )
        == own
    )
    assert (
        find_series_colors(
            render_chart_svg(chart(("local(every=4)", [(2, 1.0)]), ("one process", [(2, 1.0)])), colors=colors)
        )
        == own
    )


def test_built_in_strategies_have_distinct_colors():
    assert len(set(assign_strategy_colors(list(strategies)).values())) == len(list(strategies))


def test_many_short_lines_become_a_dot_plot_with_the_best_first():
    lines = [(f"plan {i}", [(w, w + i / 10) for w in (1, 2, 4)]) for i in range(7)]
    texts = [e.text for e in ElementTree.fromstring(render_chart_svg(chart(*lines, x="workers"))).iter(f"{SVG}text")]
    assert [text for text in texts if text.startswith("plan")] == [name for name, _ in reversed(lines)]
    assert {"workers: 4", "4.60"} <= set(texts)


def test_fit_has_the_color_of_its_series_and_its_own_line_style():
    lines = [(1, 1.0), (2, 2.0), (3, 3.0)]
    measured = render_chart_svg(chart(("one", lines), ("two", lines)))
    fitted = render_chart_svg(chart(("one", lines), ("two", lines), ("two, fitted", lines, "fit")))
    assert find_series_colors(fitted) == find_series_colors(measured)
    assert len(find_series_colors(measured)) == 2
    assert "stroke-dasharray" not in measured
    assert "stroke-dasharray" in fitted


def test_lines_with_two_x_values_become_a_dot_plot():
    names = ("synchronous", "local")
    pairs = [(name, [(1, 1.0), (2, 1.5 + i)]) for i, name in enumerate(names)]
    labels = [e.text for e in ElementTree.fromstring(render_chart_svg(chart(*pairs, x="workers"))).iter(f"{SVG}text")]
    assert {*names, "workers: 1", "workers: 2"} <= set(labels)
    assert "workers: 2" not in render_chart_svg(chart(*pairs, ("more", [(4, 3.0)], "simulated"), x="workers"))
    three = [(name, [*points, (3, 2.0)]) for name, points in pairs]
    assert "workers: 2" not in render_chart_svg(chart(*three, x="workers"))


def test_measured_worker_counts_are_axis_ticks():
    svg = render_chart_svg(chart(("a", [(w, float(w)) for w in (1, 2, 4, 8)]), x="workers"))
    assert {"1", "2", "4", "8"} <= {e.text for e in ElementTree.fromstring(svg).iter(f"{SVG}text")}


def test_chart_uses_the_themable_background_color():
    assert f'fill="{BACKGROUND_COLOR}"' in render_chart_svg(CHARTS[0])


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (0, "0"),
        (-1.5, "−1.5"),
        (999.96, "1,000"),
        (123456, "123,456"),
        (1e6, "1,000,000"),
        (1e7, "1×10⁷"),
        (4.25e-9, "4.25×10⁻⁹"),
    ],
)
def test_numbers_are_short(value, text):
    assert format_number(value) == text
