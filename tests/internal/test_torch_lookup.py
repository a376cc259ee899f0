"""A private name that torch lacks disables only what needs it, with a warning."""

import ast
import inspect
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from manyhands._internal import torch_lookup
from manyhands._internal.torch_patches import list_patched, patch_torch
from manyhands.engine.kernels.bindings import library
from manyhands.errors import BadInput
from manyhands.scripts.cuda_as_cpu.translations import translate_cuda
from tests.internal.test_torch_compat import STATEMENTS, compat, is_private

ADVICE = "install torch 2.13 or 2.16, or a newer manyhands"
SWEEP_TIMEOUT_S = 3600


@pytest.fixture
def no_lookups(monkeypatch):
    monkeypatch.setattr(torch_lookup, "lookups", {})


@pytest.fixture
def late_lookups():
    """Look up the names that importing does not, whichever tests have run before."""
    compat.find_checkpoint_entry()
    translate_cuda().close()


def test_this_torch_has_every_name(late_lookups):
    assert [key for key, is_present in torch_lookup.lookups.items() if not is_present] == []


def test_what_exists_is_not_wrapped(no_lookups):
    assert torch_lookup.find("_C._has_storage") is torch._C._has_storage
    assert torch_lookup.needs("Tensor._base", "nn.Linear._parameters")(len) is len
    assert torch_lookup.explain_missing() == ""


@pytest.mark.parametrize("path", ["_absent", "_absent.module.name", "_C._absent", "nn.Module._x", "ops.aten._absent"])
def test_a_missing_name_warns_once_and_raises_when_it_is_used(no_lookups, caplog, path):
    stub = torch_lookup.find(path, "a feature")
    for use in (stub, type("Subclass", (stub,), {}), torch_lookup.needs("Tensor", path, needed_by="a feature")(len)):
        with pytest.raises(BadInput, match=f"has no torch.{path}, which manyhands needs here; {ADVICE}"):
            use([])
    assert torch_lookup.find(path, "a feature", fallback=None) is None
    assert caplog.messages == [f"torch {torch.__version__} has no torch.{path}, which disables a feature; {ADVICE}."]
    assert torch_lookup.explain_missing() == ""


def test_a_missing_attribute_is_not_patched():
    with pytest.raises(BadInput, match=f"has no Tensor._absent, .*{ADVICE}"):
        patch_torch(torch.Tensor, "_absent", lambda x: x)
    assert "Tensor._absent" not in list_patched()


def test_torch_compat_looks_up_each_private_attribute_that_it_reads():
    """Use `find` for each attribute that this lists, or name it in `needs` above its function."""
    unguarded = set()
    for statement in STATEMENTS:
        declared = {"_C"}
        for decorator in getattr(statement, "decorator_list", ()):
            if (text := ast.unparse(decorator)).startswith("needs("):
                paths = eval(text, vars(compat) | {"needs": lambda *paths, **_: paths})
                declared.update(*(path.split(".") for path in paths))
        declared.update(re.findall(r"require\(\w+, '(\w+)'", ast.unparse(statement)))
        names = {node.attr for node in ast.walk(statement) if isinstance(node, ast.Attribute)}
        if isinstance(statement, ast.ImportFrom) and statement.module.startswith("torch"):
            names = set(re.findall(r"\w+", ast.unparse(statement)))
        unguarded.update(filter(is_private, names - declared))
    assert unguarded == {"_flat_weights_names"}  # which has a fallback


@pytest.mark.slow
@pytest.mark.timeout(2 * SWEEP_TIMEOUT_S)
@pytest.mark.skipif(not hasattr(os, "fork") or library.load() is None, reason="needs fork and the native library")
@pytest.mark.parametrize("stride", [50, pytest.param(1, marks=pytest.mark.extra)], ids=["sample", "all"])
def test_without_any_one_name_scripts_run_and_training_works_or_names_a_torch(tmp_path, late_lookups, stride):
    paths = sorted({path for path, feature in torch_lookup.lookups if feature != "engine=compiled"})
    version_setter = "_C._autograd._unsafe_set_version_counter"
    paths = sorted({*paths[::stride], version_setter})
    command = [sys.executable, "-P", Path(__file__).with_name("renamed_torch.py"), "", *paths]
    output = subprocess.check_output(command, cwd=tmp_path, timeout=SWEEP_TIMEOUT_S)
    outcomes = dict(map(json.loads, output.splitlines()))
    assert {path: outcome["crash"] for path, outcome in outcomes.items() if "crash" in outcome} == {}
    whole = outcomes.pop("")
    assert (whole["warnings"], whole["native_steps"], whole["join"], whole["cuda"]) == ("", 6, "", "")
    assert whole["eager"] > 0.5
    assert list(outcomes) == paths
    for path, outcome in outcomes.items():
        keeps_engine = (path, torch_lookup.ENGINE) not in torch_lookup.lookups
        assert ADVICE in outcome["warnings"], path
        assert outcome["native_steps"] == whole["native_steps"] * keeps_engine, path
        for way in ("eager", "auto", "join", "cuda"):
            assert outcome[way] == whole[way] or f"needs here; {ADVICE}" in outcome[way], (path, way)
    assert [path for path, outcome in outcomes.items() if outcome["cuda"] and "a part of" in outcome["warnings"]] == []
    assert outcomes[version_setter]["eager"] == whole["eager"]


def test_an_attribute_of_instances_needs_no_annotation(monkeypatch):
    monkeypatch.setattr(inspect, "get_annotations", lambda _: {})  # as for convolutions from Python 3.14 on
    monkeypatch.setattr(torch_lookup, "lookups", {})
    state = torch.get_rng_state()
    torch_lookup.find("nn.Conv2d._reversed_padding_repeated_twice")
    assert torch.equal(torch.get_rng_state(), state)
    assert torch_lookup.explain_missing() == ""
