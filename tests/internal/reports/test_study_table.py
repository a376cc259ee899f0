"""A study's table, plain and styled, and the sentences below it, built from fixed rows."""

import dataclasses
import io

import pytest
from rich.console import Console

from manyhands._internal.reports.document import AnalysisTable
from manyhands._internal.reports.formatting import format_bytes
from manyhands.parallel.interfaces import StepParts
from manyhands.research.studies.analysis.advice import recommend_plan
from manyhands.research.studies.analysis.cell_summary import summarize
from manyhands.research.studies.analysis.headline import describe_choice
from manyhands.research.studies.analysis.plan_stats import collect_plan_stats
from manyhands.research.studies.analysis.sentences import describe_anomalies, describe_weak_learners
from manyhands.research.studies.report.cell_table import build_cell_table, convert_listing
from tests.research.studies.fakes import cell, measurement, row

ONE, TWO, FOUR = (cell(workers=n) for n in (1, 2, 4))


def summarize_pairs(*pairs):
    return summarize(list({c.id: c for c, _ in pairs}.values()), [r for _, r in pairs])


def make_lines(two=None, **fields):
    two = two or measurement(2, 0.006)
    return summarize_pairs((ONE, row(ONE, **fields)), (TWO, row(TWO, measured=two, **fields)))


def test_plain_table_aligns_the_measurements():
    head, one, two = build_cell_table(make_lines()).plain().splitlines()[:3]
    assert head.split("  ")[0] == "strategy"
    for title, first, second in [
        ("workers", "1", "2"),
        ("step ms [p10 … p90]", "10.0 [9.00 … 12.0]", "6.00 [5.40 … 7.20]"),
        ("samples/s", "10,000", "16,667"),
        ("speed-up", "1.00×", "1.67×"),
        ("efficiency", "100 %", "83 %"),
        ("accuracy", "95.0 %", "95.0 %"),
        ("sent/step", "0 B", "2.6 kB"),
        ("sent/sample", "0 B", "52 B"),
    ]:
        end = head.index(title) + len(title)
        assert (one[:end].endswith(first), two[:end].endswith(second)) == (True, True), title


def test_remarks_name_the_speedup_baseline():
    assert any(
        "one worker (single, 1 thread) of the same strategy at the same batch." in x
        for x in build_cell_table(make_lines()).remarks
    )
    own = cell("slice_update", 2)
    foreign = summarize_pairs((ONE, row(ONE)), (own, row(own)))
    assert any(
        "slice_update: synchronous's, as its own was not measured" in x for x in build_cell_table(foreign).remarks
    )


def test_a_terminal_gets_a_drawn_table_and_a_pipe_gets_plain_text():
    drawn, piped = io.StringIO(), io.StringIO()
    build_cell_table(make_lines()).show(Console(file=drawn, force_terminal=True, width=150))
    build_cell_table(make_lines()).show(Console(file=piped, width=20))
    assert "\x1b[" in drawn.getvalue()
    assert "1.67×" in drawn.getvalue()
    assert piped.getvalue() == build_cell_table(make_lines()).plain() + "\n"


@pytest.mark.parametrize("width", [75, 85, 110, 130])
def test_narrow_terminal_omits_columns_and_names_them(width):
    drawn = io.StringIO()
    build_cell_table(make_lines()).show(Console(file=drawn, force_terminal=True, color_system=None, width=width))
    head, *body = drawn.getvalue().splitlines()[:3]
    assert "accuracy" in head
    assert [line.split()[0] for line in body] == ["synchronous", "synchronous"]
    assert ("A wider terminal also shows" in drawn.getvalue()) == ("sent/sample" not in head) == (width < 120)


def test_markup_in_a_name_is_printed_literally():
    odd = cell("[red]x[/red]", 1)
    drawn = io.StringIO()
    build_cell_table(summarize_pairs((odd, row(odd)))).show(Console(file=drawn, force_terminal=True, width=200))
    assert "[red]x[/red]" in drawn.getvalue()


def test_a_factor_that_varies_gets_a_column():
    cells = [cell(task={"batch_size": n}, factors=("task.batch_size", "task.seed")) for n in (50, 100)]
    assert "batch_size" in build_cell_table(summarize_pairs(*((c, row(c)) for c in cells))).head
    assert "seed" not in build_cell_table(summarize_pairs(*((c, row(c)) for c in cells))).head


def test_metrics_that_were_asked_for_get_a_column():
    result = build_cell_table(make_lines(measurement(2, metrics={"f1": 0.81234, "top5": None, "accuracy": 0.95})))
    assert [line[result.head.index("f1")] for line in result.body] == ["–", "0.8123"]
    assert "top5" not in result.head
    assert result.head.count("accuracy") == 1


def test_engine_column_appears_only_if_engines_differ():
    def shown(first, second):
        rows = [dataclasses.replace(row(of), engine=engine) for of, engine in ((ONE, first), (TWO, second))]
        return build_cell_table(summarize([ONE, TWO], rows))

    assert "engine" not in shown("native", "native").head
    assert "engine" not in shown("native", None).head
    result = shown("native", "eager")
    assert [line[result.head.index("engine")] for line in result.body] == ["native", "eager"]


def test_oversubscribed_rejected_and_failed_cells_are_marked():
    lines = summarize_pairs(
        (ONE, row(ONE)),
        (ONE, row(ONE, 2, status="failed", reason="it broke")),
        (TWO, row(TWO, status="refused", reason="it cannot be.")),
        (FOUR, row(FOUR)),
    )
    marks = [line[-1] for line in build_cell_table(lines).body]
    assert marks == ["1 of 2 failed", "refused", "correctness only"]
    assert "–" in build_cell_table(lines).body[2]
    messages = describe_anomalies(lines)
    assert "strategy=synchronous, workers=2 is refused: it cannot be." in messages
    assert "synchronous with 1 worker failed in 1 of 2 runs: it broke" in messages


def recommend(*pairs):
    return recommend_plan(collect_plan_stats(summarize_pairs(*pairs), [r for _, r in pairs]), to_target=False)


def describe_fastest(*pairs):
    return describe_choice(recommend(*pairs))[:1]


def test_the_fastest_plan_is_named_with_the_best_single_process():
    threaded = cell(threads=2)
    assert describe_fastest(
        (ONE, row(ONE)),
        (TWO, row(TWO, measured=measurement(2, 0.005))),
        (threaded, row(threaded, measured=measurement(1, 0.008), threads=2)),
    ) == ["Fastest: synchronous with 2 workers is 1.60× as fast as one process with 2 threads."]


def test_summary_reports_when_no_plan_beats_one_process():
    assert describe_fastest((ONE, row(ONE)), (TWO, row(TWO, measured=measurement(2, 0.02)))) == [
        "No plan is faster: synchronous with 2 workers is 0.50× as fast as one process with 1 thread."
    ]


@pytest.mark.parametrize(
    ("two", "expected"),
    [
        (
            measurement(2, 0.02, step_parts_s=StepParts(0.011, 0.005, 0.003, 0.001)),
            "is slower than one worker with 1 thread (0.50×): communication and waiting are 40 % of its step.",
        ),
        (
            measurement(2, 0.012, step_parts_s=StepParts(0.009, 0.001, 0.0, 0.001)),
            "computing a share takes 9 ms where the whole takes 9 ms",
        ),
        (measurement(2, 0.004), "more than dividing the work explains"),
    ],
)
def test_unexpected_result_gets_an_explanation(two, expected):
    assert [x for x in describe_anomalies(make_lines(two)) if expected in x]


def test_plan_that_learns_less_is_named():
    advice = recommend((ONE, row(ONE)), (TWO, row(TWO, measured=measurement(2, 0.006, test_accuracy=0.9))))
    assert describe_weak_learners(advice) == [
        "synchronous with 2 workers learns less: 90.0 % accuracy against 95.0 % of one process."
    ]


def test_slow_whole_batch_strategy_is_explained_by_its_design():
    own = cell("slice_update", 2)
    messages = describe_anomalies(summarize_pairs((ONE, row(ONE)), (own, row(own, measured=measurement(2, 0.02)))))
    assert [x for x in messages if "every worker computes the whole batch, by design" in x]


def test_expected_results_need_no_explanation():
    assert describe_anomalies(make_lines()) == []


def test_noisy_runs_are_marked_in_the_table():
    rows = [(ONE, dataclasses.replace(row(ONE, i), noisy=i > 1)) for i in (1, 2, 3)]
    result = build_cell_table(summarize_pairs(*rows, (TWO, row(TWO))))
    assert [line[-1] for line in result.body] == ["2 of 3 disturbed", ""]
    assert any(remark.startswith("Disturbed: ") for remark in result.remarks)
    assert "disturbed" not in build_cell_table(make_lines()).plain().lower()


def test_analysis_table_renders_with_its_title_and_note():
    result = convert_listing(
        AnalysisTable("Plans", ("plan", "gain", "remark"), (("a", "1.5×", "good"), ("bcd", "10×", "")), "A note.")
    )
    assert result.plain() == "Plans\n\nplan  gain  remark\na     1.5×  good\nbcd    10×\n\nA note."
    drawn = io.StringIO()
    result.show(Console(file=drawn, force_terminal=True, width=80))
    assert "\x1b[" in drawn.getvalue()
    assert "A note." in drawn.getvalue()


def test_empty_study_still_gives_a_table():
    assert build_cell_table(()).plain().startswith("strategy")


@pytest.mark.parametrize(
    ("count", "text"), [(0, "0 B"), (999.4, "999 B"), (115752, "116 kB"), (2.5e6, "2.5 MB"), (3e9, "3 GB")]
)
def test_bytes_have_three_digits_and_a_unit(count, text):
    assert format_bytes(count) == text
