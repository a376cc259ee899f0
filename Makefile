# Two commands do everything, in a fresh clone too: `make demo` and `make test`.
# Each makes .venv when it is missing. Another interpreter: make PYTHON=python3.15 test

# Ray has no build for Python 3.15, so the tests of other libraries need the version of .python-version.
PYTHON ?= $(shell command -v python$$(cat .python-version 2>/dev/null) || echo python3)
BIN := .venv/bin
INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt
COMPILE := $(BIN)/python src/manyhands/engine/kernels/native/build.py
CPU_TORCH := https://download.pytorch.org/whl/cpu
SOURCES := src tests benchmarks docs examples validation hatch_build.py
FORMATTED_CPP := $(shell find src tests benchmarks -name '*.cpp' -o -name '*.h' -o -name '*.c')

# Real data lying beside the clone is used; otherwise the library takes its embedded digits.
ifneq ($(wildcard ../shared/data),)
export MANYHANDS_DATA ?= $(abspath ../shared/data)
endif
ifneq ($(wildcard ../shared/data/measured),)
export MANYHANDS_MEASURED ?= $(abspath ../shared/data/measured)
endif

# Many tests start processes and wait: three files at a time fill two cores. Alone: make test SIDE_BY_SIDE=
SIDE_BY_SIDE ?= -n 3 --dist loadfile
# Most end-to-end tests keep one or two cores busy, and they share nothing that is worth keeping a file together.
E2E_SIDE_BY_SIDE ?= $(if $(SIDE_BY_SIDE),-n 2 --dist worksteal)
E2E_FILES = $$(grep -rl --include='test_*.py' mark.e2e tests | LC_ALL=C sort)

# The oldest torch takes 7 GB and minutes to install, so test-lowest takes that of constraints.txt unless asked.
TORCH := tested
LOWEST := .venv-lowest-$(TORCH)

NEWEST := .venv-newest
# What depends on torch's internals: its private names, the engines, users' loops, and the updates that replace its own.
ENGINE_TESTS := tests/internal/test_torch_compat.py tests/internal/test_torch_lookup.py tests/internal/test_greenlets.py tests/engine
NEWEST_TESTS := $(ENGINE_TESTS) $(wildcard tests/cli/test_accelerate*.py) $(addprefix tests/scripts/,advise check cuda_as_cpu ddp dry_run run user_loop) tests/tasks/optim tests/parallel/replica
# Slow tests of the same: run, check and advise patch torch only in the processes that they start.
NEWEST_SLOW_TESTS := tests/internal/test_torch_compat.py tests/internal/test_torch_names.py \
	tests/test_readme.py::test_the_script_learns_on_two_workers \
	$(addprefix tests/scripts/,check/test_check.py advise dry_run/test_dry_run.py user_loop/test_native_operators.py)

# Its own small environment: building wheels needs no torch.
TOOLS := .venv-tools
OWN_WHEEL := manylinux_2_28_$(shell uname -m)
WHEELS ?= manylinux_2_28_x86_64 manylinux_2_28_aarch64 win_amd64 macosx_14_0_arm64

CHECK_PYTHON := -c 'import sys; sys.exit(sys.version_info < (3, 14) and "Python 3.14 or newer is needed, this is " + sys.version.split()[0] + "; name another one: make PYTHON=python3.14")'
# An environment of an older Python is replaced. The last form serves systems whose Python comes without ensurepip.
create_venv = $(PYTHON) $(CHECK_PYTHON) || exit; test -x $(1)/bin/pip && $(1)/bin/python $(CHECK_PYTHON) 2>/dev/null || $(PYTHON) -m venv --clear $(1) || { $(PYTHON) -m venv --clear --without-pip $(1) && $(PYTHON) -m pip --python $(1) install --quiet pip; }

# Where compiled Python is not kept, every process that a test starts compiles the library anew, and pytest its tests.
test test-wide test-engine test-e2e test-all test-measuring test-rare test-generated test-lowest test-newest test-spinning: export PYTHONDONTWRITEBYTECODE :=
test-shard-% test-rest-%: export PYTHONDONTWRITEBYTECODE :=
# Tests and benchmarks compare the builds for all instruction sets.
test-shard-% test-rest-%: export MANYHANDS_BUILD := all
test-wide test-e2e test-all test-measuring test-rare test-generated test-lowest test-newest test-spinning bench: export MANYHANDS_BUILD := all

.PHONY: test-extra help demo study test test-wide collect test-engine test-e2e test-all test-measuring test-rare test-generated test-lowest test-newest test-spinning test-environments test-windows test-arm wheel wheels lint format native docs bench cores gpu validate
.DEFAULT_GOAL := help

help: ## this list
	@sed -n 's/^\([a-z0-9%-]*\):.*## /\1\t/p' $(MAKEFILE_LIST) | expand -t 19

demo: native ## an unedited script in plain PyTorch and with manyhands, on one core, on all, and on a GPU
	@PYTHONPATH=$(dir $(lastword $(MAKEFILE_LIST))) $(BIN)/python -m benchmarks.demo $(ARGS)

study: native ## how much faster than PyTorch a network trains here, and with which plan
	@$(BIN)/manyhands study $(ARGS)

test: .venv/.stamp native ## every check, and one case of each quick test
	@$(MAKE) --no-print-directory -j 2 lint collect
	$(BIN)/pytest -m "not slow and not wide" $(SIDE_BY_SIDE) $(ARGS)

# Compiles the tests and the library's Python once, which each of pytest's processes would otherwise do.
collect:
	@ls tests/__pycache__/test_plan.* >/dev/null 2>&1 || $(BIN)/pytest --collect-only >/dev/null || true

test-wide: .venv/.stamp native ## all cases of the quick tests, with the builds for all instruction sets
	$(BIN)/pytest -m "not slow" $(SIDE_BY_SIDE) $(ARGS)

test-engine: .venv/.stamp native ## the quick tests of the native engine alone
	$(BIN)/pytest -m "not slow" $(SIDE_BY_SIDE) $(ENGINE_TESTS) $(ARGS)

# Tests on several hosts need root, iproute2 and OpenSSH's server. pip has none of these: such a test is skipped, and
# the summary says what is missing. With CI=true it fails.
# Status 5 says that ARGS have selected no test of one kind.
test-e2e: .venv/.e2e native ## one real run of each library, example and README command, and of two ssh hosts
	$(BIN)/pytest -m "e2e and not measures" $(E2E_SIDE_BY_SIDE) $(E2E_FILES) $(ARGS) || test $$? = 5
	$(BIN)/pytest -m "e2e and measures" $(E2E_FILES) $(ARGS) || test $$? = 5

test-all: .venv/.e2e native ## every check, and each test once but those of test-extra
	@bash tests/stages.sh lint $(addprefix test-shard-,1 2 3 4 5 6 7 8) test-measuring

test-shard-%: .venv/.e2e native ## one of its eight parts, as in test-shard-3
	$(BIN)/pytest -m "not extra and not measures" $(SIDE_BY_SIDE) $$($(BIN)/python -m tests.durations $*) $(ARGS)

# What `make test` and test-e2e leave of a shard.
test-rest-%: .venv/.e2e native
	$(BIN)/pytest -m "(wide or slow) and not e2e and not extra" $(SIDE_BY_SIDE) $$($(BIN)/python -m tests.durations $*) $(ARGS)

test-measuring: .venv/.e2e native ## the tests that a busy machine could fail, one at a time
	$(BIN)/pytest -m measures $$(grep -rl --include='test_*.py' mark.measures tests) $(ARGS)

test-extra: ## long searches, sanitizers, Spark, Triton, spinning threads, other versions, installers and emulators, for hours
	@bash tests/stages.sh test-rare test-generated test-spinning test-lowest test-newest test-environments test-windows test-arm

# Spark's test needs Java, too.
test-rare: .venv/.e2e .venv/.spark .venv/.triton native
	$(BIN)/pytest -m extra $(SIDE_BY_SIDE) $(ARGS)

# The shards try a quarter of these examples.
test-generated: .venv/.e2e native
	$(BIN)/pytest -m "hypothesis and not extra" $(SIDE_BY_SIDE) $(ARGS)

# Other tests make idle threads sleep. These spin, as on a user's machine, so one test runs at a time.
test-spinning: .venv/.stamp native ## the engines' quick tests with OpenMP's default waiting
	MANYHANDS_TEST_SPINNING=1 $(BIN)/pytest -m "not slow" tests/engine

# Old libraries use what their own dependencies have deprecated since.
test-lowest: $(LOWEST)/.stamp ## some tests with the oldest dependencies allowed; the oldest torch and the engines, too: TORCH=lowest
	$(LOWEST)/bin/pytest -q -W ignore::DeprecationWarning \
		$$($(PYTHON) tests/systems/lowest.py tests)
ifeq ($(TORCH),lowest)
	$(LOWEST)/bin/python src/manyhands/engine/kernels/native/build.py
	$(LOWEST)/bin/pytest -q -W ignore::DeprecationWarning -m "not slow" $(SIDE_BY_SIDE) $(ENGINE_TESTS) $(ARGS)
endif

# It upgrades on every run. PyPI's torch takes 6 GB.
test-newest: ## the tests that depend on torch's internals, with the newest dependencies
	@$(call create_venv,$(NEWEST))
	$(NEWEST)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile --upgrade --upgrade-strategy eager -e ".[dev,mpi,tensorboard]"
	@$(NEWEST)/bin/python -m pip list --disable-pip-version-check | grep -E '^(torch|numpy) '
	$(NEWEST)/bin/pytest -m "not slow" $(SIDE_BY_SIDE) $(NEWEST_TESTS) $(ARGS)
	$(NEWEST)/bin/pytest -m slow $(SIDE_BY_SIDE) $(NEWEST_SLOW_TESTS)

# It needs micromamba. ARGS choose among the environments of tests/systems/environments.py.
test-environments: wheel ## the README's commands from the wheel, with each Python, torch and installer
	$(TOOLS)/bin/python tests/systems/environments.py $$(ls -t dist/*$(OWN_WHEEL).whl | head -n 1) $(ARGS)

# tests/systems/emulated.py says which programs these two need. ARGS replace its choice of tests.
test-windows: wheel-win_amd64 ## the wheel for Windows, with Windows' Python and torch under wine
	$(TOOLS)/bin/python tests/systems/emulated.py windows $(ARGS)

test-arm: wheel-manylinux_2_28_aarch64 ## the wheel for Linux on Arm, with its Python and torch under qemu
	$(TOOLS)/bin/python tests/systems/emulated.py arm $(ARGS)

wheel: wheel-$(OWN_WHEEL) ## the wheel for Linux on this processor, into dist/

wheels: $(addprefix wheel-,$(WHEELS)) ## wheels for Linux, Windows and macOS, and an sdist, into dist/
	$(TOOLS)/bin/python -m hatchling build -t sdist

wheel-%: $(TOOLS)/.stamp
	MANYHANDS_BUILD=$* $(TOOLS)/bin/python -m hatchling build -t wheel

lint: .venv/.stamp ## format, lint, types, layers and line budgets, without the tests
	$(BIN)/ruff format --check $(SOURCES)
	$(BIN)/ruff check $(SOURCES)
	@$(BIN)/clang-format --dry-run --Werror $(FORMATTED_CPP)
	$(BIN)/mypy
	$(BIN)/lint-imports --no-logo
	$(BIN)/python -m tests.line_budgets

format: .venv/.stamp ## rewrite the source as the formatter wants it
	$(BIN)/ruff format $(SOURCES)
	$(BIN)/ruff check --fix $(SOURCES)
	@$(BIN)/clang-format -i $(FORMATTED_CPP)

# Installing compiles it, too. Status 3 says that the system's compiler is missing or has failed.
native: .venv/.library ## compile the native library if its source is newer
	@$(COMPILE) || { test $$? = 3 && echo "Installing zig to compile it." && $(INSTALL) ziglang && $(COMPILE); }

docs: .venv/.docs ## the manual as a site: open site/index.html
	@$(BIN)/python docs/pages.py
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --quiet --strict
	@echo "site/index.html"

bench: .venv/.e2e native ## every benchmark, for hours; a smoke test: ARGS=--quick; into the manual: ARGS=--store
	$(BIN)/python -m benchmarks $(ARGS)

cores: .venv/.e2e native ## PyTorch and manyhands on 1, 2, 4 and up to all cores: a table and a plot in cores-results/
	$(BIN)/python -m benchmarks.engine.cores --out cores-results $(ARGS)

# Without a device the benchmark says so, and nothing else runs. ARGS go to the benchmark.
gpu: .venv/.stamp ## on a CUDA device: tests, open questions and benchmarks, into gpu-results/results.md
	@if $(BIN)/python -c 'import sys, torch; sys.exit(not torch.cuda.is_available())'; then \
		$(MAKE) --no-print-directory .venv/.triton native; fi
	@$(BIN)/python -m benchmarks.gpu $(ARGS)

# Of a machine that does nothing else. Published tables lie in the folder MANYHANDS_MEASURED.
validate: .venv/.stamp native ## predictions against what was measured here and published; into the manual: ARGS=--write
	$(BIN)/manyhands calibrate
	$(BIN)/python -m validation.operators
	@set -e; for part in trials search scale measured memory asynchronous published language_models costs; do echo "== $$part"; $(BIN)/python -m validation.$$part $(ARGS); done

# The library alone.
# PyPI's torch brings gigabytes of CUDA packages, so a machine without NVIDIA's driver takes the CPU build, unless pip
# is configured with a source of its own.
.venv/.library: pyproject.toml constraints.txt
	@$(call create_venv,.venv)
	@echo "Installing manyhands into .venv and compiling its native engine. This takes a few minutes, once."
	@command -v nvidia-smi >/dev/null || $(BIN)/python -m pip config list | grep -E 'index|find-links' >/dev/null \
		|| $(INSTALL) --retries 1 --index-url $(CPU_TORCH) --no-deps torch || echo "Taking torch from PyPI instead."
	@$(INSTALL) -e .
	@touch $@

.venv/.stamp: .venv/.library
	$(INSTALL) -e ".[dev,mpi,tensorboard]"
	@touch $@

$(TOOLS)/.stamp: constraints.txt
	@$(call create_venv,$(TOOLS))
	$(TOOLS)/bin/python -m pip install --quiet --disable-pip-version-check -c constraints.txt hatchling ziglang uv pipx
	@touch $@

$(LOWEST)/.stamp: pyproject.toml constraints.txt tests/systems/lowest.py
	@$(call create_venv,$(LOWEST))
	$(PYTHON) tests/systems/lowest.py requirements $(TORCH) > $(LOWEST)/requirements.txt
	$(LOWEST)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile --prefer-binary -r $(LOWEST)/requirements.txt
	$(LOWEST)/bin/python -m pip install --quiet --disable-pip-version-check --no-build-isolation --no-deps -e .
	@touch $@

# Tests import a small part of these libraries, so compiling all of them would take longer.
.venv/.e2e: .venv/.stamp
	$(INSTALL) --no-compile -e ".[lightning,transformers,ray,timm,wandb,mlflow,docs,test-trainers,test-tuners]"
	$(BIN)/python tests/systems/torchvision_on_cpu.py
	@touch $@

.venv/.spark: .venv/.stamp
	$(INSTALL) -e ".[test-spark]"
	@touch $@

.venv/.triton: .venv/.stamp
	$(INSTALL) -e ".[triton]"
	@touch $@

.venv/.docs: .venv/.stamp
	@$(INSTALL) -e ".[docs]"
	@touch $@
