"""Models by name, ``hf:`` and ``timm:``, from folders that the tests write."""

import importlib.util
import json
import sys

import pytest
import torch
from safetensors.torch import save_file
from torch.nn import functional as F

import manyhands as mh
from manyhands._internal.model_names import PretrainedSpec, parse_pretrained
from manyhands.api.tasks import user_objects
from manyhands.api.tasks.user_objects import build_model_and_data
from manyhands.cli import main
from manyhands.errors import BadInput
from manyhands.tasks.models import build
from manyhands.tasks.models.pretrained import get_notes
from manyhands.training.sampling.sampler import make_permutation

TEXT = "markov(characters=2000, length=8)"
SIZES = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2, "num_attention_heads": 2}
CONFIGS = {
    "llama": {**SIZES, "vocab_size": 40, "max_position_embeddings": 16},
    "gpt2": {
        "n_embd": 16,
        "n_layer": 2,
        "n_head": 2,
        "n_positions": 8,
        "vocab_size": 40,
        "bos_token_id": 0,
        "eos_token_id": 0,
    },
    "bert": {**SIZES, "vocab_size": 40},
    "vit": {**SIZES, "image_size": 8, "patch_size": 4, "num_channels": 1, "num_labels": 5},
    "mixtral": {**SIZES, "vocab_size": 40, "num_key_value_heads": 2, "num_local_experts": 2},
}


def write_config(folder, kind, **changes):
    (folder / "config.json").write_text(json.dumps({"model_type": kind, **CONFIGS.get(kind, {}), **changes}))
    return f"hf:{folder}"


def save_model(folder, kind, auto_class, dtype=torch.float32, **options):
    import transformers

    transformers.logging.disable_progress_bar()
    config = transformers.AutoConfig.for_model(kind, **CONFIGS[kind])
    model = getattr(transformers, auto_class).from_config(config, dtype=dtype)
    model.save_pretrained(folder, **options)
    return model


def build_for(model, data, **options):
    return build_model_and_data(mh.Task(model=model, data=data, **options), None)[0]


def make_tokens(*shape):
    return torch.randint(1, 40, shape, generator=torch.Generator().manual_seed(0))


def test_names_may_have_slashes_dashes_and_options(tmp_path):
    assert parse_pretrained("hf:google-t5/t5-small(revision='v1')") == ("hf", "google-t5/t5-small", {"revision": "v1"})
    (folder := tmp_path / "model (2)").mkdir()
    assert parse_pretrained(f"hf:{folder}") == PretrainedSpec("hf", str(folder), {})
    assert parse_pretrained(f"timm:{folder}(drop_rate=0.1)") == PretrainedSpec("timm", str(folder), {"drop_rate": 0.1})
    with pytest.raises(BadInput, match="the form is hf:NAME"):
        parse_pretrained("hf:")


def test_a_module_named_hf_keeps_its_meaning(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert parse_pretrained("hf:factory") is not None
    (tmp_path / "hf.py").touch()
    assert parse_pretrained("hf:factory") is None


@pytest.mark.slow
def test_a_large_model_says_why_its_engine_is_eager(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(user_objects, "DRY_RUN_FROM_B", 1)
    save_model(tmp_path, "llama", "AutoModelForCausalLM")
    command = ["train", "--model", f"hf:{tmp_path}", "--data", TEXT, "--steps", "1", "--workers", "1"]
    assert main([*command, "--out", str(tmp_path / "run")]) == 0
    assert "eager, since the native engine's first steps take long" in " ".join(capsys.readouterr().out.split())


def test_a_missing_package_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "timm", None)
    with pytest.raises(BadInput, match="timm:resnet18 needs the extra timm: pip install timm"):
        build("timm:resnet18")


@pytest.mark.slow
@pytest.mark.parametrize("mesh", ["data=1", "data=2"])
def test_a_language_model_trains_like_a_plain_loop_with_its_own_loss(tmp_path, mesh):
    reference = save_model(tmp_path, "llama", "AutoModelForCausalLM", max_shard_size="4KB")
    task = mh.Task(model=f"hf:{tmp_path}", data=TEXT, optimizer="sgd(lr=0.1)", steps=3, metrics="perplexity")
    result = mh.train(task, mh.Plan(mesh=mesh, transport="threads", engine="eager"), progress=False)
    train = mh.data.load(TEXT).train
    optimizer = torch.optim.SGD(reference.parameters(), lr=0.1)
    for indices in make_permutation(len(train), task.seed, 0)[:24].split(8):
        inputs, target = train.rows(indices)
        optimizer.zero_grad()
        text = torch.cat([inputs, target[:, -1:]], dim=1)
        reference(input_ids=text, labels=text).loss.backward()
        optimizer.step()
    torch.testing.assert_close(result.model.state_dict(), reference.state_dict(), rtol=0, atol=1e-6)
    assert result.summary.test_accuracy is not None
    assert result.summary.metrics["perplexity"] > 1
    assert result.model(inputs).logits.shape == (8, 8, 40)  # it is the library's model again
    assert not any(note.startswith("model hf:") for note in result.notes)


@pytest.mark.slow
def test_a_configuration_alone_gives_random_weights_and_its_run_resumes(tmp_path):
    spec, plan = write_config(tmp_path, "gpt2") + "(num_hidden_layers=1)", mh.Plan(workers=1)
    whole = mh.train(mh.Task(model=spec, data=TEXT, steps=4), plan, progress=False)
    assert len(whole.model.transformer.h) == 1
    assert any("no weights, so it starts from random ones" in note for note in whole.notes)
    for steps in (2, 4):
        task = mh.Task(model=spec, data=TEXT, steps=steps)
        resumed = mh.train(task, plan, out=tmp_path / "run", resume=steps == 4, progress=False, log="none")
    torch.testing.assert_close(dict(resumed.state), dict(whole.state), rtol=0, atol=0)
    assert not any(note.startswith("model hf:") for note in resumed.notes)


@pytest.mark.slow
@pytest.mark.parametrize(("classes", "is_new"), [(5, False), (3, True)])
def test_a_head_is_new_only_for_other_classes(tmp_path, classes, is_new):
    stored = save_model(tmp_path, "vit", "AutoModelForImageClassification", dtype=torch.bfloat16)
    model = build_for(f"hf:{tmp_path}", (torch.zeros(6, 1, 8, 8), torch.arange(6) % classes))
    assert {p.dtype for p in model.parameters()} == {torch.float32}
    torch.testing.assert_close(model.vit.state_dict(), stored.vit.float().state_dict(), rtol=0, atol=0)
    assert model.classifier.out_features == classes
    assert torch.equal(model.classifier.weight, stored.classifier.weight.float()) != is_new
    note = f"model hf:{tmp_path}: its head (classifier) is new and starts from random weights, for 3 outputs"
    dropped = f"model hf:{tmp_path}: stored tensors that are not loaded: classifier.bias, classifier.weight"
    assert get_notes(model) == ((note, dropped) if is_new else ())
    assert build(f"hf:{tmp_path}(dtype=bfloat16)").dtype == torch.bfloat16


@pytest.mark.slow
def test_the_head_follows_from_the_targets(tmp_path):
    stored = save_model(tmp_path, "bert", "AutoModel")
    tokens = make_tokens(8, 6)
    for name, target, shape in (
        ("SequenceClassification", tokens[:, 0] % 3, (8, 3)),
        ("SequenceClassification", torch.zeros(8, 2), (8, 2)),
        ("TokenClassification", tokens % 4, (8, 4, 6)),
        ("MaskedLM", tokens.where(tokens > 30, -100), (8, 40, 6)),
    ):
        model = build_for(f"hf:{tmp_path}", ({"input_ids": tokens}, target))
        assert type(model).__name__ == f"BertFor{name}"
        assert model({"input_ids": tokens}).shape == shape
        assert torch.equal(model.bert.embeddings.word_embeddings.weight, stored.embeddings.word_embeddings.weight)


@pytest.mark.slow
def test_samples_with_labels_use_the_models_own_loss(tmp_path):
    samples = [{"input_ids": row, "labels": row} for row in make_tokens(8, 6)]
    model = build_for(write_config(tmp_path, "llama"), samples, loss=None)
    batch = torch.utils.data.default_collate(samples)
    outputs = model(batch)
    expected = F.cross_entropy(outputs.logits[:, :-1].transpose(1, 2), batch["labels"][:, 1:])
    torch.testing.assert_close(outputs.loss, expected)


@pytest.mark.slow
def test_weights_that_the_library_fuses_are_loaded(tmp_path):
    stored = save_model(tmp_path, "mixtral", "AutoModelForCausalLM")
    torch.testing.assert_close(build(f"hf:{tmp_path}").state_dict(), stored.state_dict(), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "changes", "options", "data", "message"),
    [
        ("bert", {}, "", TEXT, "next tokens, which an encoder sees"),
        ("llama", {}, "", (make_tokens(4, 6),) * 2, "the targets equal the inputs"),
        ("llama", {}, "", "digits", "needs head=image_classification"),
        ("llama", {"vocab_size": 8}, "", TEXT, "its vocabulary has 8 tokens, the data's 16"),
        ("gpt2", {"n_positions": 4}, "", TEXT, r"does not take the data's samples, of shape \(8,\)"),
        ("llama", {}, "(trust_remote_code=True)", TEXT, "trust_remote_code"),
        ("llama", {}, "(dtype='int8')", TEXT, "must be one of float32"),
        ("llama", {"attn_implementation": "someone/kernel"}, "", TEXT, "code from the hub, which is never run"),
        ("custom", {"auto_map": {"AutoConfig": "code.Config"}}, "", TEXT, "code from the hub, which is never run"),
        ("lama", {}, "", TEXT, "does not know model_type 'lama'"),
    ],
)
def test_what_cannot_work_is_rejected(tmp_path, kind, changes, options, data, message):
    with pytest.raises(BadInput, match=message):
        build_for(write_config(tmp_path, kind, **changes) + options, data)


@pytest.mark.slow
def test_only_safetensors_are_read(tmp_path):
    spec = write_config(tmp_path, "llama")
    (tmp_path / "pytorch_model.bin").touch()
    with pytest.raises(BadInput, match=r"has pytorch_model.bin, but no model.safetensors"):
        build(spec)
    assert get_notes(build(f"{spec}(pretrained=False)")) == ()
    with pytest.raises(BadInput, match="there is no folder"):
        build(f"{spec}/missing")


@pytest.mark.e2e("timm")
@pytest.mark.skipif(importlib.util.find_spec("timm") is None, reason="needs timm")
def test_timm_adapts_stored_weights_to_channels_and_classes(tmp_path):
    import safetensors.torch
    import timm

    stored = timm.create_model("test_resnet")
    config = {"architecture": "test_resnet", "num_classes": 1000, "pretrained_cfg": stored.pretrained_cfg}
    (tmp_path / "config.json").write_text(json.dumps(config))
    assert "random ones" in get_notes(build_for(f"timm:{tmp_path}", "digits"))[0]
    safetensors.torch.save_file(stored.state_dict(), tmp_path / "model.safetensors")
    model = build_for(f"timm:{tmp_path}", "digits")
    assert get_notes(model) == (
        f"model timm:{tmp_path}: its head is new and starts from random weights, for 10 outputs",
        f"model timm:{tmp_path}: stored tensors that are not loaded: fc.bias, fc.weight",
    )
    torch.testing.assert_close(model.layer2.state_dict(), stored.layer2.state_dict(), rtol=0, atol=0)
    assert model.eval()(torch.zeros(2, 1, 8, 8)).shape == (2, 10)
    with pytest.raises(BadInput, match="Did you mean resnet18"):
        build("timm:resnet_18")


@pytest.mark.parametrize("scale", [1, 2])
def test_tied_weights_are_untied_if_their_stored_values_differ(tmp_path, scale):
    saved = save_model(tmp_path, "gpt2", "AutoModelForCausalLM")
    weights = {name: x.clone() for name, x in saved.state_dict().items()}
    weights["lm_head.weight"] *= scale
    save_file(weights, tmp_path / "model.safetensors", {"format": "pt"})
    model = build_for(f"hf:{tmp_path}", TEXT)
    assert (model.lm_head.weight is model.transformer.wte.weight) == (scale == 1)
    model.save_pretrained(tmp_path / "again")
    for loaded in (model, type(model).from_pretrained(tmp_path / "again")):
        torch.testing.assert_close(dict(loaded.state_dict()), weights, rtol=0, atol=0)
