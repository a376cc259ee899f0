"""Ordinary projects, each trained by workers and by a plain loop; a new one is a function and a row."""

import functools
import inspect

import pytest
import torch

import manyhands as mh
from tests.matrices import halved
from tests.projects import layers, loaders, pictures, tables, texts, updates
from tests.projects.project import build_model, compute_final_loss, train_on_workers, train_plain_loop

PROJECTS = {
    "BatchNorm": layers.batch_norm,
    "moving average that training reads": layers.moving_average,
    "table that grows": layers.growing_table,
    "contrastive loss": layers.whole_batch,
    "frozen layers": layers.frozen_layers,
    "optimizer of a part": layers.optimizer_of_a_part,
    "gradients masked by a hook": layers.masked_gradients,
    "layer used now and then": layers.used_now_and_then,
    "weight_norm": layers.weight_norm,
    "old weight_norm": layers.old_weight_norm,
    "spectral_norm": layers.spectral_norm,
    "old spectral_norm": layers.old_spectral_norm,
    "kept activations": layers.kept_activations,
    "parameters of no layer": layers.own_parameters,
    "float64": layers.float64,
    "tied weights": texts.tied_weights,
    "LSTM": texts.lstm,
    "GRU of packed texts": texts.packed_texts,
    "encoder of padded texts": texts.padded_texts,
    "labels of -100": texts.labels_left_out,
    "labels of -100 in a loss of one's own": texts.own_loss_of_words,
    "items with labels of -100": texts.items_with_labels,
    "GPT with its own loss": texts.gpt,
    "CSV with gaps": tables.csv_with_gaps,
    "several inputs": tables.several_inputs,
    "several outputs": tables.several_outputs,
    "named loss terms": tables.named_terms,
    "a model's own named loss terms": tables.own_named_terms,
    "two classes": tables.two_classes,
    "many labels": tables.many_labels,
    "class weights": tables.rare_classes,
    "loss with a count": tables.loss_with_a_count,
    "folder of pictures": pictures.folder_of_files,
    "autoencoder": pictures.autoencoder,
    "DataLoader with a weighted sampler": loaders.weighted_sampler,
    "DataLoader with a collate_fn": loaders.own_collate_fn,
    "stream": loaders.stream,
    "parameter groups": updates.groups,
    "AdamW by names": updates.named,
    "schedule": updates.schedule,
    "clipping": updates.clipping,
}


def case(transport, workers, *marks):
    return pytest.param(transport, workers, marks=marks, id=f"{transport}-{workers}")


@pytest.mark.parametrize(
    ("transport", "workers"),
    [
        case("shared", 2),
        *(
            case(t, n, pytest.mark.slow)
            for t in ("shared", "gloo", "threads")
            for n in (1, 2)
            if (t, n) != ("shared", 2)
        ),
    ],
)
@pytest.mark.parametrize("name", halved(PROJECTS))
def test_workers_learn_what_a_plain_loop_learns(name, transport, workers, tmp_path):
    make = PROJECTS[name]
    again = functools.partial(make, tmp_path) if inspect.signature(make).parameters else make
    result = train_on_workers(
        again(), mh.Plan(workers=workers, threads=1, transport=transport), live=transport != "gloo"
    )
    project = again()  # a sampler draws on where it was left
    before, plain = build_model(project).state_dict(), train_plain_loop(project, workers)
    ours, theirs = result.model.state_dict(), plain.state_dict()
    assert ours.keys() == theirs.keys()
    for key, value in theirs.items():
        torch.testing.assert_close(ours[key], value, rtol=1e-5, atol=1e-5, msg=lambda m, key=key: f"{key}: {m}")
    assert any(not torch.equal(value, theirs[key]) for key, value in before.items())
    if project.tested and not project.is_fed:
        assert result.history[-1]["test_loss"] == pytest.approx(compute_final_loss(project, plain), rel=1e-4)
