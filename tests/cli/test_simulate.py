"""``simulate`` on the command line, in this process."""

import json

SMALL = ("simulate", "--data", "digits(limit=300)", "--model", "perceptron(hidden=8)", "--compute-s", "0.01")


def test_json_has_the_summary_history_and_failures_in_virtual_time(run, tmp_path):
    trace = tmp_path / "trace.json"
    status, out, _ = run(
        *(*SMALL, "--workers", "4", "--batch-per-worker", "10", "--strategy", "ssp", "--epochs", "2", "--json"),
        *("--stragglers", "lognormal(sigma=0.3)", "--stragglers", "slow(workers=1, factor=3)", "--trace", trace),
        *("--cluster", "ethernet_1g", "--failures", "failures(mtbf_s=5, checkpoint_s=0.01, restart_s=0.1)"),
    )
    result = json.loads(out)
    assert status == 0
    assert (result["workers"], result["global_batch"], result["transport"]) == (4, 40, "simulated")
    assert (result["cluster"], result["how"]) == ("ethernet_1g", "values")
    assert [record["epoch"] for record in result["history"]] == [0, 1]
    assert result["failures"]["wall_s"] == result["wall_s"] >= result["history"][-1]["train_s"]
    assert len(result["wait_s_by_worker"]) == 4
    assert json.loads(trace.read_text())["traceEvents"]


def test_sizes_only_mode_simulates_thousands_of_workers(run):
    status, out, _ = run(*SMALL, "--sizes", "--workers", "3000", "--batch-per-worker", "2", "--steps", "5", "--json")
    result = json.loads(out)
    assert status == 0
    assert (result["how"], result["history"], result["train_loss"]) == ("folded", [], None)
    assert result["step_s"]["median"] > 0


def test_text_output_summarizes_the_simulation(run):
    _, out, _ = run(*SMALL, "--workers", "3", "--steps", "4", "--stragglers", "exponential")
    for expected in ("3 workers on ethernet_10g", "test accuracy", "of virtual time", "parts", "real gradients"):
        assert expected in out
