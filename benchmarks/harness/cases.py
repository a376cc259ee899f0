"""Times each case of a benchmark without and with `mh.accelerate`, in processes that take turns."""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path

from benchmarks.harness.commits import build_commit, parse_commit
from benchmarks.harness.reporting import Report, parse_names, print_table
from benchmarks.harness.stopwatch import Command, alternate

UNITS_S = {"µs": 1e-6, "ms": 1e-3}


def make_parser(description: str, cases: Collection[str]) -> argparse.ArgumentParser:
    """Return a parser with the options that `compare_cases` reads."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", type=partial(parse_names, cases), default=list(cases), help=", ".join(cases))
    parser.add_argument("--against", type=parse_commit, metavar="COMMIT", help="also time that commit's manyhands")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements there")
    parser.add_argument("--candidate", help=argparse.SUPPRESS)
    return parser


def compare_cases(
    name: str,
    titles: Mapping[str, str],
    options: argparse.Namespace,
    time_case: Callable[[str], float],
    *,
    unit: str,
    has_mean: bool = False,
) -> None:
    """Start this command again for each case and candidate, and print the seconds that ``time_case`` returns there."""
    if options.candidate:
        if options.candidate != "plain":
            import manyhands as mh

            mh.accelerate()
        print(time_case(*options.cases))
        return
    report = Report(name)
    candidates = {"plain": {}, **({"before": build_commit(options.against)} if options.against else {}), "ours": {}}
    lines, ratios = [["case", *candidates, "plain / ours"]], []
    for case in options.cases:
        words = [sys.executable, *sys.orig_argv[1:], f"--cases={case}", "--candidate"]
        timings = alternate({label: Command([*words, label], variables) for label, variables in candidates.items()})
        for label, timing in timings.items():
            if timing.status:
                sys.exit(f"{label} has failed on {case}:\n{timing.output}")
        times_s = {label: float(timing.output.split()[-1]) for label, timing in timings.items()}
        report.rows.append({"row": case, "seconds": times_s})
        ratios.append(times_s["plain"] / times_s["ours"])
        report.record(titles[case], times_s | {"plain / ours": ratios[-1]})
        lines.append([case, *(f"{x / UNITS_S[unit]:,.0f} {unit}" for x in times_s.values()), f"{ratios[-1]:.2f}×"])
    if has_mean:
        report.record("geometric mean", {"plain / ours": statistics.geometric_mean(ratios)})
        lines.append(["geometric mean", *[""] * len(candidates), f"{statistics.geometric_mean(ratios):.2f}×"])
    print_table(lines)
    report.finish(options.json)
