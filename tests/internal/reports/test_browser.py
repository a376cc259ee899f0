"""The report in Chromium, on desktop and phone, light, dark and printed: no policy violations and no overflow.

Playwright drives the system's Chromium (Debian's package). Where either is missing, these tests are skipped.
"""

import itertools
import shutil
from dataclasses import dataclass, field

import pytest

from tests.research.studies.fake_report import CHARTS, written

sync_api = pytest.importorskip("playwright.sync_api")
CHROMIUM = shutil.which("chromium")
pytestmark = [
    pytest.mark.slow,  # a browser's start and every picture: half a minute of a busy machine
    pytest.mark.skipif(CHROMIUM is None, reason="chromium is not on the PATH"),
]

ARGUMENTS = [
    "--no-sandbox",
    "--disable-gpu",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]
SIZES = {"desktop": (1280, 900), "phone": (390, 844)}
VIEWS = [*itertools.product(SIZES, ("light", "dark"), ("screen",)), ("desktop", "dark", "print")]

_RECORD_VIOLATIONS_JS = (
    "window.refused = []; addEventListener('securitypolicyviolation', e => refused.push(e.violatedDirective))"
)
_INSPECT_PAGE_JS = """() => {
  const size = e => { const b = e.getBoundingClientRect(); return [b.width, b.height] };
  const drawing = f => [...f.querySelectorAll('svg')].map(size).filter(([w, h]) => w > 0 && h > 0);
  return {
    width: document.documentElement.scrollWidth, inner: innerWidth,
    figures: [...document.querySelectorAll('figure')].map(size),
    drawings: [...document.querySelectorAll('figure')].map(drawing),
    lettered: [...document.querySelectorAll('figure svg')].filter(s => size(s)[0] > 0).map(s => {
      const sheet = s.getBoundingClientRect();
      return [...s.querySelectorAll('text')].every(t => {
        const b = t.getBoundingClientRect(); return b.left >= sheet.left - 1 && b.right <= sheet.right + 1 });
    }),
    refused, background: getComputedStyle(document.body).backgroundColor,
    bar: getComputedStyle(document.querySelector('#figure-strategies [fill="#0072b2"]')).fill,
    rows: [...document.querySelectorAll('details td')].filter(e => e.checkVisibility(
      {contentVisibilityAuto: true, visibilityProperty: true})).length,
  }
}"""


@dataclass
class Rendering:
    """What the browser recorded while rendering a page."""

    complaints: list = field(default_factory=list)
    requests: list = field(default_factory=list)
    page: dict = field(default_factory=dict)
    picture: object = None


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("report")


@pytest.fixture(scope="module")
def renderings(folder):
    """Render the report in every view and a copy that breaks its policy, and download a figure's CSV."""
    text = written(folder)
    tampered = folder / "tampered.html"
    tampered.write_text(text.replace("<h1>", '<h1 style="color: red">').replace("</body>", "<script>1</script></body>"))
    with sync_api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=ARGUMENTS)
        try:
            result = {view: _render(browser, folder / "report.html", view) for view in VIEWS}
            result["tampered"] = _render(browser, tampered, VIEWS[0])
            result["download"] = _download_csv(browser, folder / "report.html")
        finally:
            browser.close()
    return result


def _render(browser, path, view):
    size, scheme, media = view
    width, height = SIZES[size]
    context = browser.new_context(
        viewport={"width": width, "height": height},
        color_scheme=scheme,
        is_mobile=size == "phone",
    )
    rendering = Rendering()
    try:
        page = context.new_page()
        page.add_init_script(_RECORD_VIOLATIONS_JS)
        page.on("console", lambda m: rendering.complaints.append(f"{m.type}: {m.text}"))
        page.on("pageerror", lambda e: rendering.complaints.append(f"error: {e}"))
        page.on("request", lambda r: rendering.requests.append(r.url))
        page.emulate_media(media=media, color_scheme=scheme)
        page.goto(path.as_uri())
        rendering.page = page.evaluate(_INSPECT_PAGE_JS)
        rendering.picture = path.with_name(f"{path.stem}-{'-'.join(view)}.png")
        page.screenshot(path=rendering.picture, full_page=True)
    finally:
        context.close()
    return rendering


def _download_csv(browser, path):
    context = browser.new_context()
    try:
        page = context.new_page()
        page.goto(path.as_uri())
        page.locator("#figure-speed-up summary").click()
        with page.expect_download() as waiting:
            page.locator("#figure-speed-up .download a").click()
        target = path.with_name("downloaded.csv")
        waiting.value.save_as(target)
        return waiting.value.suggested_filename, target.read_bytes()
    finally:
        context.close()


@pytest.mark.parametrize("view", VIEWS, ids="-".join)
def test_page_renders_without_errors_or_network_requests(renderings, view):
    result = renderings[view]
    assert result.complaints == []
    assert result.page["refused"] == []
    assert [url for url in result.requests if not url.startswith(("file://", "data:"))] == []
    assert result.picture.stat().st_size > 20_000


@pytest.mark.parametrize("view", VIEWS, ids="-".join)
def test_page_fits_the_screen_and_shows_every_figure(renderings, view):
    page = renderings[view].page
    assert page["width"] <= page["inner"] == SIZES[view[0]][0]
    assert len(page["figures"]) == len(CHARTS)
    assert all(width > 0 and height > 0 for width, height in page["figures"])
    assert [len(drawings) for drawings in page["drawings"]] == [1] * len(CHARTS), "one of the two widths"
    assert all(page["lettered"]), "all text is inside its drawing"


def test_a_page_that_breaks_the_policy_is_noticed(renderings):
    assert {"style-src-attr", "script-src-elem"} <= set(renderings["tampered"].page["refused"])
    assert renderings["tampered"].complaints


def test_dark_mode_applies_on_screen_but_not_in_print(renderings):
    light, dark, paper = (
        renderings["desktop", s, m].page for s, m in [("light", "screen"), ("dark", "screen"), ("dark", "print")]
    )
    assert light["background"] == paper["background"] == "rgb(255, 255, 255)"
    assert light["bar"] == paper["bar"] == "rgb(0, 114, 178)"
    assert dark["background"] != light["background"]
    assert dark["bar"] != light["bar"]


def test_data_tables_are_expanded_in_print(renderings):
    assert renderings["desktop", "light", "screen"].page["rows"] == 0
    assert renderings["desktop", "dark", "print"].page["rows"] > 100


def test_a_figures_csv_can_be_downloaded(renderings, folder):
    name, text = renderings["download"]
    assert name == "speed-up.csv"
    assert text == (folder / "figures" / "speed-up.csv").read_bytes()
