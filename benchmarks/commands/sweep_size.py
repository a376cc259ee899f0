"""The time and the peak memory of `manyhands sweep` for 1,000 and for 10,000 trials of an empty Python script.

python -m benchmarks.commands.sweep_size [--quick] [--json FILE]
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from benchmarks.engine.programs import PARENT, read_number
from benchmarks.harness.reporting import Report, arguments
from benchmarks.harness.stopwatch import Command, alternate


def main() -> None:
    """Run both sweeps in alternating slices."""
    options, report = arguments(__doc__ or ""), Report("sweep_size")
    start = [sys.executable, "-S", "-c", PARENT, sys.executable, "-m", "manyhands", "sweep"]
    with tempfile.TemporaryDirectory() as top:
        (folder := Path(top, "project")).mkdir()
        (folder / "empty.py").touch()
        commands = {
            f"{count:,} trials": Command(
                [*start, f"--out=../{count}", f"--over=seed=1..{count}", "empty.py", "{seed}"],
                {"PYTHONDONTWRITEBYTECODE": ""},
                count,
                folder,
            )
            for count in ((2, 20) if options.quick else (1000, 10_000))
        }
        for title, timing in alternate(commands, waits=False).items():
            if timing.status:
                raise SystemExit(timing.output[-3000:])
            report.record(title, {"seconds": timing.command_s, "peak_B": 1024 * read_number(timing, "peak_kB")})
            print(title, report.figures[title])
    report.finish(options.json)


if __name__ == "__main__":
    main()
