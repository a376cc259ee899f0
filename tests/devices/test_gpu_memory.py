"""GPU memory in summaries and predictions."""

import json
from pathlib import Path
from unittest import mock

import pytest
import torch

import manyhands as mh
from manyhands._internal.reports.terminal import render_text
from manyhands.cli.documents.run_summary import build_predict_document
from tests.devices.runs import make_task, train

GPUS_NEEDED = 1
WIDE = {"model": "perceptron(hidden=2000)", "optimizer": "adam"}
#: Parameters, gradients and two moments in float32.
PARAMETER_B = 16


def test_a_summary_has_the_memory_of_the_gpu_if_one_was_used(gpus):
    run = train(**WIDE).summary
    assert run.peak_gpu_memory_B >= PARAMETER_B * run.parameters
    assert train(device="cpu").summary.peak_gpu_memory_B is None


@pytest.mark.slow
def test_summary_without_gpu_memory_is_kept(gpus, tmp_path):
    train(tmp_path)
    file = Path(tmp_path, "summary.json")
    old = json.loads(file.read_text())
    del old["peak_gpu_memory_B"]
    file.write_text(json.dumps(old))
    kept = train(tmp_path, resume=True).summary
    assert (kept.wall_s, kept.peak_gpu_memory_B) == (old["wall_s"], None)


@pytest.mark.slow
def test_predict_reports_gpu_memory_and_whether_it_fits(gpus):
    task, plan = make_task(**WIDE), mh.Plan(workers=1)
    prediction = mh.predict(task, plan)
    text = render_text(build_predict_document(task, prediction))
    assert 1 <= prediction.summary.peak_gpu_memory_B / (PARAMETER_B * prediction.summary.parameters) < 10
    assert prediction.summary.peak_gpu_memory_B == prediction.memory.tensors_B + mh.data.load("digits").train.size_B
    assert "GPU memory" in text
    assert "out of memory" not in text
    with mock.patch.object(torch.cuda, "get_device_properties") as properties:
        properties.return_value.configure_mock(total_memory=10**6, name="small")
        assert any("out of memory" in note for note in mh.predict(task, plan).notes)
