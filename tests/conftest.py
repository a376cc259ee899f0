"""Rules for every test: no leaked resources, deterministic Hypothesis examples, and GPU tests skipped without a GPU."""

import contextlib
import os
import signal
import sys

import pytest
from hypothesis import settings

from manyhands._internal.fast_import import paused_gc
from tests import balance, ci, durations, guards, matrices

guards.mark_session()
os.environ["PYTHONFAULTHANDLER"] = "1"  # in the processes that tests start; pytest sees to its own
os.environ["RES_OPTIONS"] = "attempts:0"  # torch's store asks a name server about its peers; tests stay on this machine
os.environ.update(WANDB_ERROR_REPORTING="false", MLFLOW_DISABLE_TELEMETRY="true", HF_HUB_DISABLE_TELEMETRY="1")
# Idle threads of OpenMP and OpenBLAS spin by default, on cores that the tests beside them need. Read when these load.
if os.environ.get("MANYHANDS_TEST_SPINNING"):  # by `make test-spinning`; no value of OpenMP's variable is its default
    os.environ.pop("OMP_WAIT_POLICY", None)
else:
    os.environ.setdefault("OMP_WAIT_POLICY", "passive")
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

#: What many workers of tests import: torch's compiler takes 2 s (for any optimizer of torch's), the rest 0.6 s.
WORKERS_IMPORT = (
    *("pytest", "hypothesis", "torch._dynamo", "torch.utils.tensorboard"),
    *("manyhands.testing", "manyhands.api", "manyhands.scripts.user_loop.join"),
    "manyhands.communication.transports.gloo.communicator",
    *(
        "manyhands.engine.native",
        "manyhands.parallel.partitions.tensor.cut",
        "manyhands.parallel.partitions.pipeline.replica",
    ),
)

# A shell starts background jobs with Ctrl-C ignored, and what a test starts would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# The same holds for a hangup under nohup. A handler keeps this process alive, and is not inherited.
if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)

# The same examples on every run, and no limit on one example's time: the machine may be busy.
settings.register_profile("manyhands", derandomize=True, deadline=None)
settings.register_profile("quick", settings.get_profile("manyhands"), max_examples=25)  # instead of 100
settings.register_profile("shortest", settings.get_profile("manyhands"), max_examples=8)
#: By the tests that a run selects.
PROFILES = {
    "not slow and not wide": "shortest",
    **dict.fromkeys(("not slow", "not extra and not measures", "(wide or slow) and not e2e and not extra"), "quick"),
}
settings.load_profile("manyhands")


@pytest.fixture(autouse=True)
def leaves_nothing_behind():
    """Fail a test that leaks: see `tests.guards`. Being automatic it starts first and so ends last."""
    before = guards.Snapshot.take()
    yield
    if "LANG" in os.environ:  # MKL cuts the encoding off, unseen by os.environ, when it prints an error
        os.putenv("LANG", os.environ["LANG"])
    leaks = guards.leaks(before)
    if leaks:
        guards.clean_up(before)
        pytest.fail("the test left behind:\n  " + "\n  ".join(leaks), pytrace=False)


@pytest.fixture(scope="session", autouse=True)
def standing_teams():
    """Exempt the worker groups that `manyhands.testing` caches from the leak check, and close them with the session."""
    from manyhands import testing

    make = testing.start_worker_group

    def make_standing(transport, *args, **kwargs):
        if transport == "shared" and sys.platform != "linux":
            pytest.skip("workers share memory only on Linux")
        with guards.session_scope():
            return make(transport, *args, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(testing, "start_worker_group", make_standing)
        yield
    testing.close_cached_groups()


@pytest.fixture(scope="module", autouse=True)
def close_large_groups():
    """Close cached groups of more than three ranks after each file.

    An idle rank of gloo wakes up 100 times a second, and one of MPI holds a torch of its own.
    """
    from manyhands import testing

    yield
    for transport, size in list(testing._cached_groups):
        if size > 3:
            testing._cached_groups.pop((transport, size)).close()


@pytest.fixture(scope="session", autouse=True)
def preload_test_imports():
    """Make the fork server import `WORKERS_IMPORT`, the operators, strategies and compressors once for all workers.

    The library's own imports come last, because they hide all that is there by then from the garbage collector. Each
    worker would otherwise search, and thereby copy, these modules.
    """
    from manyhands.communication.compression import compressors
    from manyhands.engine.operators import drop_ins
    from manyhands.launch.groups import fork_server
    from manyhands.parallel.strategies import strategies

    registered = [table[name].partition(":")[0] for table in (drop_ins, strategies, compressors) for name in table]
    fork_server.first_modules += [*WORKERS_IMPORT, *registered]


@pytest.fixture(scope="session", autouse=True)
def verify_programs():
    """Verify each native program of this process after each pass, and each table."""
    from manyhands.engine.kernels.bindings import table_verifier, walker
    from manyhands.engine.tape.ir import verifier

    verifier.is_enabled = True
    walker.table_listeners.append(table_verifier.verify)


@pytest.fixture(scope="session", autouse=True)
def _own_state_home(tmp_path_factory):
    """Keep the private files of detached runs out of the user's home folder."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        yield


@pytest.fixture
def undrawn(monkeypatch):
    """Replace charts by empty SVG, for tests that only inspect a study's rows: each drawing takes 0.2 s."""
    from manyhands._internal.reports import html

    monkeypatch.setattr(html, "render_chart_svg", lambda *_, **__: '<svg xmlns="http://www.w3.org/2000/svg"/>')


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--store-durations", action="store_true", help="update tests/durations.json")


def pytest_configure(config: pytest.Config) -> None:
    """Register our marker and plugin, and try fewer Hypothesis examples in the runs that have to end soon."""
    if not config.getoption("hypothesis_profile"):
        settings.load_profile(PROFILES.get(config.getoption("markexpr"), "manyhands"))
    config.addinivalue_line("markers", matrices.COVERING_MARKER)
    config.addinivalue_line("markers", matrices.SAMPLED_MARKER)
    config.pluginmanager.register(ci)
    if config.getoption("store_durations") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(durations.DurationStore(config))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> balance.GroupScheduling | None:
    """Distribute tests file by file, except those that use MPI: see `tests.balance`."""
    return balance.GroupScheduling(config, log) if config.getvalue("dist") == "loadfile" else None


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Collect without garbage collection: modules and tests live to the end, and each scan would take 0.3 s."""
    with paused_gc():
        return (yield)


@pytest.hookimpl(wrapper=True)  # around the selection by -m
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]):
    """Mark cases wide, slow or extra, skip GPU tests without a GPU and, under xdist, put the long files first."""
    from manyhands.cli.diagnostics.listing import REGISTRIES_BY_KIND

    matrices.mark_redundant_cases(items)
    matrices.mark_extra_cases(items)
    matrices.mark_wide_cases(items, {name for registry in REGISTRIES_BY_KIND.values() for name in registry})
    yield
    if hasattr(config, "workerinput"):  # one of xdist's processes
        balance.sort_by_group(items, durations.read())
    on_gpu = [item for item in items if item.get_closest_marker("gpu")]
    if on_gpu:
        import torch

        if not torch.cuda.is_available():
            for item in on_gpu:
                item.add_marker(pytest.mark.skip(reason="needs a CUDA device"))


@pytest.fixture
def without_half_unit(monkeypatch):
    """Let the engine take half precision on any processor."""
    monkeypatch.setattr("manyhands.engine.operators.half_precision.has_unit", lambda _: False)


@pytest.fixture(scope="session", autouse=True)
def _without_progress_semaphore():
    """tqdm would make a named semaphore in the first test that uses it, and keep it until the process ends."""
    with contextlib.suppress(ImportError):
        from tqdm.std import TqdmDefaultWriteLock

        TqdmDefaultWriteLock.mp_lock = None


@pytest.fixture
def without_progress_thread(monkeypatch):
    """Torch's compiler uses tqdm if that is installed, whose thread would outlive the test."""
    with contextlib.suppress(ImportError):
        monkeypatch.setattr("tqdm.tqdm.monitor_interval", 0)


@pytest.fixture
def with_half_unit(monkeypatch):
    """Let the engine leave half precision to torch on any processor."""
    monkeypatch.setattr("manyhands.engine.operators.half_precision.has_unit", lambda _: True)
