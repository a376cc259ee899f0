"""Tests of the general analysis: summary sentences, charts and scaling laws."""

from manyhands.research.studies.analysis.presets import GENERAL
from tests.research.studies.fake_curves import Runs
from tests.research.studies.fakes import study


def analyze_runs(runs):
    return GENERAL(study(), runs.rows, runs.lines)


def test_summary_covers_speed_learning_bottleneck_reliability_and_failures():
    runs = Runs().add().add(workers=2, speed=1.7).add("slice_own_batch", 2, speed=1.5, ends=0.9)
    runs.fail("slice_update", 2, status="refused", reason="it cannot be. Use another.")
    result = analyze_runs(runs).sentences
    assert len(result) == 5
    assert result[0].startswith("Fastest: synchronous with 2 workers is 1.7")
    assert "[" in result[0]
    assert result[1].startswith("1 plan of 3 learns less than one process; slice_own_batch with 2 workers")
    assert result[2] == (
        "What limits synchronous with 2 workers is computing, 60 % of its step (communicating and waiting 30 %, "
        "updating 10 %)."
    )
    assert result[3].startswith("Every plan ran 3 times")
    assert result[4] == ("1 plan was refused (strategy=slice_update, workers=2: it cannot be. Use another).")


def test_step_phases_are_plotted_when_known():
    names = {chart.name for chart in analyze_runs(Runs().add().add(workers=2, speed=1.7)).charts}
    assert names >= {"speed-up", "step-parts", "throughput", "accuracy-by-samples", "accuracy-by-seconds"}
    assert analyze_runs(Runs().fail()).charts == ()


def test_law_is_fitted_given_enough_worker_counts():
    runs = Runs(cores=8)
    for workers in (1, 2, 4, 8):
        runs.add(workers=workers, speed=1 / (0.1 + 0.9 / workers))
    notes = "\n".join(analyze_runs(runs).notes)
    assert "Amdahl's law explains the speed-ups with" in notes
    assert "universal scalability law" in notes


def test_weak_scaling_uses_gustafsons_law():
    runs = Runs(cores=8)
    for workers in (1, 2, 4, 8):
        task = {"batch_per_worker": 50}
        runs.add(workers=workers, speed=1.0, task=task, global_batch=50 * workers)
    notes = "\n".join(analyze_runs(runs).notes)
    assert "Gustafson's law" in notes
    assert "Amdahl" not in notes


def test_failed_fit_is_reported_once_for_all_strategies():
    runs = Runs().add().add(workers=2, speed=1.7).add("replica_average").add("replica_average", 2, speed=1.5)
    notes = [note for note in analyze_runs(runs).notes if "Amdahl" in note]
    assert len(notes) == 1
    assert notes[0].startswith("synchronous, replica_average: Amdahl's law cannot be fitted")


def test_oversubscribed_plans_are_excluded_from_fits():
    runs = Runs(cores=2)
    for workers in (1, 4, 8, 16):
        runs.add(workers=workers, speed=workers)
    assert not any("law" in note for note in analyze_runs(runs).notes)


def test_empty_study_has_no_findings():
    result = GENERAL(study(), [], [])
    assert (result.sentences, result.charts, result.notes) == ((), (), ())


def test_first_task_is_in_the_summary_and_others_in_the_notes():
    runs = Runs()
    for batch, speed in ((100, 1.7), (400, 1.9)):
        task = {"batch_size": batch}
        runs.add(task=task, global_batch=batch).add(workers=2, speed=speed, task=task, global_batch=batch)
    result = analyze_runs(runs)
    assert result.sentences[0].startswith("Fastest: synchronous with 2 workers at batch 100 is 1.7")
    assert result.notes[0].startswith("Fastest: synchronous with 2 workers at batch 400 is 1.9")
    assert "as fast as one process with 1 thread at batch 400" in result.notes[0]
