"""What `make test-lowest` installs and runs: the lower bounds of pyproject.toml, and tests that use each dependency.

python tests/systems/lowest.py requirements [lowest|tested]    the last word chooses the version of torch
python tests/systems/lowest.py tests
"""

import re
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]

#: Dependencies that are missing here have the release of constraints.txt as their bound, which the other targets use.
TESTS = {
    "torch": "tests/systems/test_checkout.py",
    "numpy": "tests/tasks/data/test_digits_and_synthetic.py",
    "safetensors": "tests/training/test_checkpoint.py::test_a_checkpoint_round_trips",
    "rich": "tests/training/test_progress.py tests/internal/reports/test_study_table.py",
    "jinja2": "tests/research/studies/test_report_page.py::test_every_string_is_escaped",
    "matplotlib": "tests/internal/reports/test_charts.py::test_each_kind_of_chart_is_small_and_the_same_every_time "
    "tests/training/test_outline.py::test_outline_works_from_the_command_line",
    "tomli-w": "tests/planning/cluster/test_cluster.py",
    "jaxtyping": "tests/communication/test_graphs.py",
    "greenlet": "tests/scripts/user_loop/test_losses.py",
    "shtab": "tests/cli/test_help.py",
    "charset-normalizer": "tests/tasks/data/test_table_files.py",
    "mpi4py": "tests/systems/test_limits.py::test_mpi_opens_a_window_that_fits_and_refuses_one_that_does_not",
    "mpich": "tests/systems/test_limits.py::test_mpi_opens_a_window_that_fits_and_refuses_one_that_does_not",
    "tensorboard": "tests/training/test_metrics.py::test_tensorboard_is_not_written_at_every_step",
    "pyarrow": "tests/internal/reports/test_export.py tests/tasks/data/test_table_files.py",
    "psutil": "tests/scripts/sweep/test_command.py::test_youngest_trial_waits_when_memory_runs_out",
    "pyyaml": "tests/scripts/sweep/test_configuration.py",
    "wandb": "tests/training/test_trackers.py",
    "mlflow-skinny": "tests/training/test_trackers.py",
    "hatchling": "",  # builds the package when it is installed
}
TOOLS = ("pytest", "pytest-timeout", "pytest-xdist", "hypothesis", "beartype", "editables", "expecttest")


def bounds() -> dict[str, str | None]:
    """The lower bound of each dependency, those of extras included."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    return dict(re.match(r"([\w-]+)(?:\[\w+\])?(?:>=([\w.]+))?", line).groups() for group in groups for line in group)


def pinned() -> dict[str, str]:
    """The versions of constraints.txt."""
    text = (ROOT / "constraints.txt").read_text(encoding="utf-8").lower().replace("_", "-")
    return dict(re.findall(r"^([\w-]+)==(\S+)", text, re.MULTILINE))


def requirements(torch: str = "lowest") -> list[str]:
    versions = {name: bounds()[name] for name in TESTS} | {name: pinned()[name] for name in TOOLS}
    versions["torch"] = {"lowest": bounds, "tested": pinned}[torch]()["torch"]
    return [f"{name}=={version}" for name, version in versions.items()]


def tests() -> list[str]:
    return list(dict.fromkeys(" ".join(TESTS.values()).split()))


if __name__ == "__main__":
    sys.stdout.write("\n".join({"requirements": requirements, "tests": tests}[sys.argv[1]](*sys.argv[2:])) + "\n")
