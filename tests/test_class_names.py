"""A class's name has one meaning in the package."""

import collections
import re
from pathlib import Path

import manyhands


def test_no_class_name_is_defined_twice():
    sources = [path.read_text(encoding="utf-8") for path in Path(manyhands.__file__).parent.rglob("*.py")]
    counts = collections.Counter(name for text in sources for name in re.findall(r"(?m)^class (\w+)", text))
    assert counts["Task"] == 1
    assert [name for name, count in counts.items() if count > 1] == []
