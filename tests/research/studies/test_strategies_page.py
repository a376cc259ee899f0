"""docs/strategies.md misses no strategy in its list and its picture, and what is drawn is true."""

import importlib.util
import re
from pathlib import Path
from xml.etree import ElementTree

import pytest

from manyhands.communication.compression import compressors
from manyhands.parallel.partitions.pipeline import schedules
from manyhands.parallel.partitions.tensor import schemes
from manyhands.parallel.strategies import strategies
from manyhands.parallel.strategies.robust import aggregations
from manyhands.training.plan import parse_strategy

DOCS = Path(__file__).parents[3] / "docs"
pytestmark = pytest.mark.skipif(not DOCS.is_dir(), reason="the documentation is not here")


def script_of(page):
    spec = importlib.util.spec_from_file_location(f"{page}_page", DOCS / f"{page}.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture(scope="module")
def script():
    return script_of("strategies")


def words(svg):
    return {e.text for e in ElementTree.fromstring(svg).iter() if e.tag.endswith("text")}


def test_the_page_has_an_entry_for_every_strategy_and_every_rule():
    page = (DOCS / "strategies.md").read_text(encoding="utf-8")
    assert set(re.findall(r"^- \*\*`(\w+)", page, re.MULTILINE)) >= set(strategies)
    rules = page.split("### Robust aggregation")[1].split("##")[0]
    assert set(re.findall(r"`(\w+)[^`]*`", rules)) >= set(aggregations) - {"mean"}


@pytest.mark.parametrize(
    ("page", "catalogue"), [("strategies", compressors), ("partitions", schemes), ("partitions", schedules)]
)
def test_the_pages_on_compression_and_cuts_name_every_scheme(page, catalogue):
    text = (DOCS / f"{page}.md").read_text(encoding="utf-8")
    assert set(catalogue) - set(re.findall(r"\w+", text)) == set()


def test_the_picture_has_every_strategy_and_is_the_one_that_the_script_draws(script):
    placed = [name for _, _, names in script.PLACES for name in names]
    assert {parse_strategy(name).name for name in placed} == set(strategies)
    assert len(placed) == len(set(placed))
    drawn = words(script.draw())
    assert {script.CALLED.get(name, name) for name in placed} <= drawn
    assert words(script.PICTURE.read_text(encoding="utf-8")) == drawn


def test_what_is_drawn_is_what_is_declared(script):
    places = {
        name: sent for _, _, names in script.PLACES for sent, all_ in script.places(names).items() for name in all_
    }
    assert places["synchronous"] == (1.0, 1.75, 2 * 63 / 64)
    assert places["replica_average"] == places["synchronous(aggregate=median)"] == (1.0, 7.0, 63.0)
    assert places["local"] == (1 / 16, 1.75 / 16, 2 * 63 / 64 / 16)
    assert places["gossip"] == (1.0, 2.0, 2.0)
    assert places["ssp"] == (1.25, 2.0, 2.0)
    assert places["hogwild"] == (0.0, 0.0, 0.0)


def test_a_promise_is_the_strategys_own(script):
    assert script.promise(parse_strategy("slice_update")) is script.EXACT
    assert script.promise(parse_strategy("gossip")) is script.REPEATS
    assert script.promise(parse_strategy("ssp(staleness=0)")) is script.EXACT
    assert script.promise(parse_strategy("hogwild")) is script.RACES


@pytest.mark.slow
def test_the_page_on_cuts_has_the_table_and_the_pictures_that_its_script_makes(tmp_path, monkeypatch):
    script = script_of("partitions")
    page, pictures = script.PAGE.read_text(encoding="utf-8"), script.PICTURES
    monkeypatch.setattr(script, "PAGE", tmp_path / "partitions.md")
    monkeypatch.setattr(script, "PICTURES", tmp_path)
    script.PAGE.write_text(page, encoding="utf-8")
    script.main()
    assert script.PAGE.read_text(encoding="utf-8") == page
    for name in script.DRAWN:
        assert (tmp_path / f"{name}.svg").read_bytes() == (pictures / f"{name}.svg").read_bytes()
