"""A published model trains what its data means, and is the same model wherever it is opened afterwards."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file, save_file
from torch.nn import functional as F

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.tasks.models import build
from tests import guards
from tests.api.trained.files import (
    DECODERS,
    ENCODERS,
    LABELS,
    PAIRS,
    TEXTS,
    VISION,
    find_test_rows,
    publish,
    train,
    write_csv,
    write_jsonl,
    write_photos,
)
from tests.api.trained.test_tables import assert_same_weights, forget_record

pytestmark = pytest.mark.slow

PLANS = {
    "alone": {"workers": 1},
    "pipeline": {"mesh": "pipeline=2"},
    "tensor": {"mesh": "tensor=2"},
    "shard": {"workers": 2, "shard": 3},
}
QUICK = {"optimizer": "adam(lr=0.01)", "steps": 3}
FROZEN = {"optimizer": "sgd(lr=1e-30)", "steps": 1}
#: Sums in float32, in another order and with other padding.
ROUNDING = 1e-5


@pytest.fixture(scope="module")
def ask_outside():
    command = [sys.executable, Path(__file__).with_name("without_manyhands.py")]
    with guards.session_scope():
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def ask(*request):
        process.stdin.write(json.dumps(request, default=str) + "\n")
        process.stdin.flush()
        return json.loads(process.stdout.readline())

    with process:
        yield ask


@pytest.fixture
def reviews(tmp_path):
    return write_csv(tmp_path / "reviews.csv", ["text", "label"], zip(TEXTS, LABELS, strict=True))


@pytest.fixture
def pairs(tmp_path):
    return write_jsonl(tmp_path / "pairs.jsonl", PAIRS)


@pytest.mark.parametrize("plan", PLANS)
@pytest.mark.parametrize("kind", [*DECODERS, *ENCODERS, *VISION])
@pytest.mark.sampled(count=4)
def test_the_reported_metric_is_that_of_every_form_of_the_model(tmp_path, reviews, pairs, ask_outside, kind, plan):
    data = pairs if kind in DECODERS else reviews if kind in ENCODERS else write_photos(tmp_path / "photos")
    result = train(tmp_path / "run", PLANS[plan], model=publish(tmp_path / "source", kind), data=data, **QUICK)
    test = mh.data.load(result.task.data).test
    inputs, target = test.rows(torch.arange(len(test)))
    is_test = find_test_rows(result, 30 if kind in VISION else 40)
    shutil.rmtree(tmp_path / "source")
    trained, reported = mh.load(tmp_path / "run"), pytest.approx(result.history[-1]["test_loss"], rel=ROUNDING)
    first, second = ((model(inputs) if kind in VISION else model(**inputs)).logits for model in (result.model, trained))
    assert torch.equal(first, second)
    assert F.cross_entropy(first.flatten(0, -2), target.flatten()).item() == reported
    mh.export(tmp_path / "run", folder := tmp_path / "exported")
    for model in trained, mh.load(folder):
        assert model.evaluate(data, test_rows=True)["loss"] == reported
    if kind in DECODERS:
        samples = [PAIRS[i] for i in np.flatnonzero(is_test)]
        answers = trained.predict(samples, max_tokens=4)
        texts = [sample["prompt"] + answer["prediction"] for sample, answer in zip(samples, answers, strict=True)]
        assert ask_outside("text-generation", folder, samples) == [reported, texts]
        return
    answers = trained.predict(data)
    samples = [answer["file"] for answer in answers] if kind in VISION else TEXTS
    labels = np.array([Path(file).parent.name for file in samples] if kind in VISION else LABELS)
    is_right = labels == [answer["prediction"] for answer in answers]
    assert is_right[is_test].mean() == result.summary.test_accuracy
    outside = ask_outside("image-classification" if kind in VISION else "text-classification", folder, samples)
    assert [answer["label"] for answer in outside] == [answer["prediction"] for answer in answers]
    tolerance = 2e-3 if kind in VISION else ROUNDING  # torchvision rounds a scaled pixel differently than Pillow
    assert [a["score"] for a in outside] == pytest.approx([a["probability"] for a in answers], abs=tolerance)


@pytest.mark.parametrize(
    ("kind", "plan"), [("llama", "alone"), ("bert", "pipeline"), ("llama", "tensor"), ("bert", "shard")]
)
@pytest.mark.sampled(count=2)
def test_only_the_adapter_is_stored_and_it_exports_both_ways(tmp_path, pairs, reviews, kind, plan):
    peft = pytest.importorskip("peft")
    data, run = pairs if kind == "llama" else reviews, tmp_path / "run"
    source = publish(tmp_path / "source", kind, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    task = {"model": source, "data": data, "lora": 2, "ema": 0.5, **QUICK}
    train(run, PLANS[plan], **task | {"steps": 2})
    result = train(run, PLANS[plan], resume=True, **task)
    assert_same_weights(result.state, train(None, PLANS[plan], **task).state)
    stored = load_file(run / "checkpoints" / "step-00000003" / "model.safetensors")
    assert set(stored) == {name for name, p in result.model.named_parameters() if p.requires_grad}
    inputs = mh.load(run).preprocess(TEXTS)
    expected = result.model(**inputs).logits
    assert torch.equal(mh.load(run)(**inputs).logits, expected)
    mh.export(run, tmp_path / "merged")
    mh.export(run, tmp_path / "adapter", adapter=True)
    library_class = type(result.model.get_base_model())
    base = library_class.from_pretrained(tmp_path / "source", num_labels=3)
    opened = [
        library_class.from_pretrained(tmp_path / "merged"),
        peft.PeftModel.from_pretrained(base, tmp_path / "adapter"),
    ]
    again = [train(None, model=tmp_path / name, data=data, **FROZEN).model for name in ("merged", "adapter")]
    for model in (*opened, *again, mh.load(tmp_path / "merged"), mh.load(tmp_path / "adapter")):
        torch.testing.assert_close(model(**inputs).logits, expected, rtol=0, atol=ROUNDING)
    publish(tmp_path / "source", kind, initializer_range=0.1)
    for use in (lambda: mh.load(run), lambda: train(run, resume=True, **task)):
        with pytest.raises(BadInput, match="weights have changed since"):
            use()


@pytest.mark.parametrize(
    "plan", [{"workers": 1}, {"workers": 2}, {"workers": 1, "engine": "native"}, *list(PLANS.values())[1:]], ids=str
)
@pytest.mark.parametrize("kind", ["llama", "mixtral"])
def test_records_train_as_the_models_own_loss_does(tmp_path, kind, plan):
    import transformers

    records = PAIRS[:8] if kind == "llama" else PAIRS[2:3] * 8  # the balance of experts is that of each micro-batch
    data = f"file({str(write_jsonl(tmp_path / 'a.jsonl', records))!r}, test_fraction=0)"
    result = train(None, plan, model=publish(tmp_path / "source", kind), data=data, optimizer="sgd(lr=0.1)", steps=4)
    inputs, target = mh.data.load(result.task.data).train.rows(torch.arange(8))
    reference = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "source")
    optimizer = torch.optim.SGD(reference.parameters(), lr=0.1)
    for _ in range(4):
        optimizer.zero_grad()
        reference(**inputs, labels=target, shift_labels=target).loss.backward()
        optimizer.step()
    torch.testing.assert_close(result.model.state_dict(), reference.state_dict(), rtol=0, atol=ROUNDING)


def test_an_adapter_from_another_host_finds_the_folder_that_was_sent_there(tmp_path, pairs):
    pytest.importorskip("peft")
    copy = tmp_path / "host" / ".manyhands" / "project-0123abcd" / "base"
    result = train(tmp_path / "runs" / "a", model=publish(copy, "llama"), data=pairs, lora=2, **QUICK)
    copy.rename(tmp_path / "base")
    loaded = mh.load(tmp_path / "runs" / "a")
    inputs = loaded.preprocess(TEXTS)
    assert torch.equal(loaded(**inputs).logits, result.model(**inputs).logits)


def test_an_encoder_decoder_learns_completions(tmp_path):
    data = write_jsonl(
        tmp_path / "a.jsonl", [{"prompt": f"w{i % 2}", "completion": f"w{7 + i % 2} [EOS]"} for i in range(20)]
    )
    source = publish(tmp_path / "source", "t5", "Seq2SeqLM", dropout_rate=0.0)
    train(tmp_path / "run", model=source, data=data, **QUICK | {"steps": 60})
    assert mh.load(tmp_path / "run").predict(["w1", "w0"]) == [{"prediction": "w8"}, {"prediction": "w7"}]


def test_an_exported_regressor_answers_in_the_targets_unit_and_trains_on(tmp_path, ask_outside):
    data = write_csv(tmp_path / "a.csv", ["text", "target"], [(text, 900.5 + i) for i, text in enumerate(TEXTS)])
    result = train(tmp_path / "run", model=publish(tmp_path / "source", "bert"), data=data, **QUICK)
    mh.export(tmp_path / "run", folder := tmp_path / "exported")
    answers = [answer["prediction"] for answer in mh.load(tmp_path / "run").predict(data)]
    assert [answer["score"] for answer in ask_outside("text-classification", folder, TEXTS)] == pytest.approx(answers)
    assert [answer["prediction"] for answer in mh.load(folder).predict(data)] == pytest.approx(answers)
    assert all(900 < answer < 940 for answer in answers)
    torch.testing.assert_close(train(None, model=folder, data=data, **FROZEN).state, result.state)


@pytest.mark.parametrize("kind", ["bert", "roberta"])
def test_a_regressors_adapter_answers_in_the_targets_unit_and_trains_on(tmp_path, kind):
    peft = pytest.importorskip("peft")
    data = write_csv(tmp_path / "a.csv", ["text", "target"], [(text, 900.5 + i) for i, text in enumerate(TEXTS)])
    result = train(tmp_path / "run", model=publish(tmp_path / "source", kind), data=data, lora=2, **QUICK)
    mh.export(tmp_path / "run", folder := tmp_path / "adapter", adapter=True)
    trained = mh.load(tmp_path / "run")
    answers = pytest.approx([answer["prediction"] for answer in trained.predict(data)])
    base = type(result.model.get_base_model()).from_pretrained(tmp_path / "source", num_labels=1)
    outside = peft.PeftModel.from_pretrained(base, folder)
    assert outside(**trained.preprocess(TEXTS)).logits.flatten().tolist() == answers
    assert [answer["prediction"] for answer in mh.load(folder).predict(data)] == answers
    train(tmp_path / "further", model=folder, data=data, **FROZEN)
    mh.export(tmp_path / "further", tmp_path / "merged")
    for place in "further", "merged":
        assert [answer["prediction"] for answer in mh.load(tmp_path / place).predict(data)] == answers


@pytest.mark.parametrize("kind", ["bert", "gpt2", "vit"])
def test_a_checkpoint_without_a_record_gives_the_same_answers(tmp_path, reviews, kind):
    data = write_photos(tmp_path / "photos") if kind == "vit" else reviews
    train(run := tmp_path / "run", model=publish(tmp_path / "source", kind), data=data, **QUICK)
    answers = mh.load(run).predict(data)
    forget_record(run)
    shutil.rmtree(run / "model_files")
    assert mh.load(run).predict(data) == answers


def test_a_stored_head_follows_the_order_of_the_classes(tmp_path, reviews):
    source = publish(
        tmp_path / "source", "bert", "SequenceClassification", id2label={0: "URGENT", 1: "CALM", 2: "OTHER"}
    )
    model = train(None, model=source, data=reviews, **FROZEN).model
    assert model.config.id2label == {0: "calm", 1: "other", 2: "urgent"}
    assert torch.equal(
        model.classifier.weight, load_file(tmp_path / "source" / "model.safetensors")["classifier.weight"][[1, 2, 0]]
    )


@pytest.mark.parametrize("head", ["Sequence", "Token"])
def test_the_labels_of_a_dataset_choose_size_and_name_the_head(tmp_path, head):
    datasets = pytest.importorskip("datasets")
    tokens = [[8 + i % 3] * (2 + i % 4) for i in range(24)]
    labels = [row[0] - 8 if head == "Sequence" else [row[0] - 8] * len(row) for row in tokens]
    names = datasets.ClassLabel(names=list("abc"))
    samples = datasets.Dataset.from_dict({"text": ["unused"] * 24, "input_ids": tokens, "label": labels})
    samples = samples.cast_column("label", names if head == "Sequence" else datasets.List(names))
    data = datasets.DatasetDict(train=samples, validation=samples)
    result = train(tmp_path / "run", model=publish(tmp_path / "source", "bert"), data=data, **QUICK | {"steps": 60})
    assert type(result.model).__name__ == f"BertFor{head}Classification"
    assert any("stored tensors that are not loaded: cls.predictions" in note for note in result.notes)
    (answer,) = mh.load(tmp_path / "run").predict(["w3 w3"])
    assert (answer["prediction"], result.summary.test_accuracy) == (
        ("c", 1) if head == "Sequence" else ("w3/c w3/c", None)
    )


def test_named_weights_are_loaded_and_marked_modules_stay_in_float32(tmp_path):
    import transformers

    source = publish(tmp_path, "t5", "Seq2SeqLM")
    weights = {name: 2 * x for name, x in load_file(tmp_path / "model.safetensors").items()}
    save_file(weights, tmp_path / "other.safetensors", {"format": "pt"})
    config = json.loads((tmp_path / "config.json").read_text()) | {"transformers_weights": "other.safetensors"}
    (tmp_path / "config.json").write_text(json.dumps(config))
    for dtype in ("float32", "float16"):
        expected = transformers.AutoModelForSeq2SeqLM.from_pretrained(tmp_path, dtype=dtype)
        assert_same_weights(build(f"{source}(dtype={dtype})").state_dict(), expected.state_dict())


@pytest.mark.parametrize("model", ["test_resnet(dtype=bfloat16, ", "test_resnet(in_chans=1, ", "test_vit("])
def test_timm_opens_the_export_with_the_same_pixels_and_outputs(tmp_path, model):
    timm = pytest.importorskip("timm")
    photos = write_photos(tmp_path / "photos")
    data = f"file({str(photos)!r}, size=48)"
    result = train(tmp_path / "run", model=f"timm:{model}pretrained=False)", data=data, **QUICK)
    mh.export(tmp_path / "run", folder := tmp_path / "exported")
    opened = timm.create_model(f"local-dir:{folder}", pretrained=True).eval()
    assert_same_weights(opened.state_dict(), result.model.float().state_dict())
    assert opened.pretrained_cfg["label_names"] == ["blue", "green", "red"]
    transform = timm.data.create_transform(**timm.data.resolve_model_data_config(opened))
    mode = "L" if "in_chans" in model else "RGB"
    pixels = torch.stack([transform(Image.open(file).convert(mode)) for file in sorted(photos.glob("*/*"))])
    assert torch.equal(mh.load(tmp_path / "run").preprocess(photos), pixels)
    torch.testing.assert_close(
        list(train(None, model=folder, data=photos, **FROZEN).model.parameters()), list(opened.parameters())
    )


@pytest.mark.parametrize("kind", ["bert", "adapter", "vit", "timm"])
def test_further_training_appends_a_class_and_keeps_the_answers(tmp_path, reviews, kind):
    pytest.importorskip({"adapter": "peft", "timm": "timm"}.get(kind, "transformers"))
    if kind in ("vit", "timm"):
        data = more = write_photos(tmp_path / "photos")
        more = shutil.copytree(data, tmp_path / "more")
        (more / "blue").rename(more / "azure")
    else:
        data = reviews
        more = write_csv(tmp_path / "more.csv", ["text", "label"], zip(TEXTS, ["azure", "other"] * 20, strict=True))
    source = (
        "timm:test_resnet(pretrained=False)"
        if kind == "timm"
        else publish(tmp_path / "source", kind.replace("adapter", "bert"))
    )
    train(tmp_path / "run", model=source, data=data, lora=2 if kind == "adapter" else None, **QUICK)
    mh.export(tmp_path / "run", tmp_path / "model", adapter=kind == "adapter")
    result = train(tmp_path / "next", model=tmp_path / "model", data=more, **FROZEN)
    before, after = mh.load(tmp_path / "run"), mh.load(tmp_path / "next")
    assert after.class_names == (*before.class_names, "azure")
    assert not any("head" in note for note in result.notes) or kind == "adapter"
    for name, parameter in before.model.named_parameters():
        if parameter.requires_grad:
            torch.testing.assert_close(after.model.get_parameter(name)[: len(parameter)], parameter)


@pytest.mark.parametrize(
    "fields",
    [
        {"init_lora_weights": "pissa"},
        {"init_lora_weights": "olora"},
        {"target_modules": ["q_proj", "lm_head"]},
        {"trainable_token_indices": [7, 8]},
    ],
    ids=str,
)
@pytest.mark.filterwarnings("ignore:Setting `save_embedding_layers`")
def test_an_adapter_is_the_model_that_peft_loads(tmp_path, pairs, fields):
    peft = pytest.importorskip("peft")
    import transformers

    publish(tmp_path / "base", "llama")

    def load_base():
        return transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "base")

    theirs = peft.get_peft_model(load_base(), peft.LoraConfig(task_type="CAUSAL_LM", r=2, **fields))
    for parameter in (p for p in theirs.parameters() if p.requires_grad):
        parameter.data += 0.1 * torch.randn_like(parameter)
    theirs.save_pretrained(folder := tmp_path / "adapter")
    train(tmp_path / "run", model=folder, data=pairs, **FROZEN)
    mh.export(tmp_path / "run", tmp_path / "merged")
    tokens = torch.tensor([[7, 8, 9]])
    expected = peft.PeftModel.from_pretrained(load_base(), folder)(tokens).logits
    for name in ("run", "merged"):
        torch.testing.assert_close(mh.load(tmp_path / name)(tokens).logits, expected, rtol=0, atol=ROUNDING)
    config = json.loads((folder / "adapter_config.json").read_text())
    (folder / "adapter_config.json").write_text(json.dumps(config | {"alora_invocation_tokens": [7]}))
    with pytest.raises(BadInput, match=r"alora_invocation_tokens = .7., which training cannot honor"):
        train(None, model=folder, data=pairs, **FROZEN)


@pytest.mark.filterwarnings("ignore:Model has `tie_word_embeddings")
def test_an_adapter_on_a_tied_layer_is_merged_and_its_project_may_move(tmp_path, pairs):
    pytest.importorskip("peft")
    source = publish(tmp_path / "a" / "base", "llama", tie_word_embeddings=True)
    result = train(tmp_path / "a" / "run", model=f"{source}(lora_targets=['lm_head'])", data=pairs, lora=2, **QUICK)
    (tmp_path / "a").rename(tmp_path / "b")
    mh.export(tmp_path / "b" / "run", tmp_path / "merged")
    tokens = torch.tensor([[7, 8, 9]])
    torch.testing.assert_close(mh.load(tmp_path / "merged")(tokens).logits, result.model(tokens).logits)
