"""Paths as data: archives, texts and folders of images, and what pretrained models get from them."""

import dataclasses
import json
import os
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.tasks.data import load
from manyhands.tasks.data.user_files import images
from manyhands.tasks.data.user_files.spec import parse_file_spec

TEXT = "the café is open and the door is shut\n" * 30


@pytest.fixture(autouse=True)
def work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def get_all(data):
    return data.rows(torch.arange(len(data)))


@pytest.mark.parametrize(
    "name", ["my notes (2).txt", 'it\'s "a" [b].txt', "digits(1).txt", "a:b.txt", "digits(limit=5)", "é\\, x=1).TXT"]
)
def test_a_path_stays_text(name):
    Path(name).write_text(TEXT, encoding="utf-8")
    task = mh.Task(data=name)
    assert parse_file_spec(task.data) == (Path.cwd() / name, {})
    assert task.data == mh.Task(data=Path(name)).data == dataclasses.replace(task).data
    assert task.model == "gpt"
    assert load(task.data).description["path"] == str(Path.cwd() / name)


@pytest.mark.parametrize("spec", ["digits", "auto", "mnist(folder='a/b.csv')", "pkg.io:load.text", "pkg:f('a/b.csv')"])
def test_names_and_factories_are_not_paths(spec):
    Path("digits").mkdir()
    assert mh.Task(data=spec).data == spec


def test_what_cannot_be_read_is_rejected():
    Path("book.ods").write_bytes(b"PK")
    Path("empty").mkdir()
    os.mkfifo("pipe.csv")
    causes = {"book.ods": "What works", "empty": "subfolder of images", "pipe.csv": "regular", "file(3)": "one path"}
    for spec, message in (causes | {"lost (1).csv": "no such file"}).items():
        with pytest.raises(BadInput, match=message):
            load(spec)
    with pytest.raises(BadInput, match="only a file has columns"):
        mh.Task(data="digits", target_column="y").check()


def test_pretrained_models_have_their_own_defaults_and_an_absolute_folder():
    Path("tiny").mkdir()
    task = mh.Task(model="hf:tiny(n_layer=1)", data="notes.txt")
    assert task.model == f"hf:{Path('tiny').resolve()}(n_layer=1)"
    assert parse_file_spec(task.data)[1] == {"pretrained": task.model}
    assert (task.batch_size, task.optimizer) == (8, "adamw(lr=5e-05)")
    explicit = mh.Task(model="hf:tiny", batch_size=100, optimizer="sgd(lr=0.1)")
    assert (explicit.batch_size, explicit.optimizer) == (100, "sgd(lr=0.1)")


# -- archives ----------------------------------------------------------------------------------------------------------

X = np.arange(40.0).reshape(20, 2)
LABELS = np.arange(20) % 2


@pytest.mark.parametrize(
    ("target", "classes"),
    [
        (LABELS, ("0", "1")),
        (LABELS * 2.0 - 1, ("-1", "1")),
        (np.eye(2)[LABELS], ("0", "1")),
        (["a", "b"] * 10, ("a", "b")),
    ],
)
def test_an_archive_is_split_with_each_row_keeping_its_class(target, classes):
    np.savez("a.npz", X=X, labels=target)
    splits = load("a.npz")
    assert (len(splits.train) + len(splits.test), splits.class_names, splits.loss) == (20, classes, None)
    assert splits.test.inputs.tolist() == X[splits.test_places].tolist()
    for inputs, labels in map(get_all, (splits.train, splits.test)):
        assert torch.equal(inputs[:, 0].long() // 2 % 2, labels)


def test_an_archive_may_hold_a_regression_or_tokens():
    np.savez("a.npz", size=X, price=X[:, 0] + 0.5)
    splits = load("file('a.npz', target_column='price')")
    assert (splits.classes, splits.loss) == (1, "torch.nn:MSELoss")
    assert torch.equal(splits.train.target, splits.train.inputs[:, :1] + 0.5)
    np.savez("b.npz", X.astype(int), X.astype(int) + 1)
    splits = load("b.npz")
    assert (splits.classes, splits.train.inputs.dtype) == (41, torch.int64)


@pytest.mark.parametrize("channels_first", [False, True])
def test_an_archive_of_images_keeps_its_test_set(channels_first):
    pixels = np.random.default_rng(0).integers(256, size=(20, 3, 5, 6), dtype=np.uint8)
    stored = pixels if channels_first else pixels.transpose(0, 2, 3, 1)
    np.savez("a.npz", x_train=stored[:15], y_train=LABELS[:15], x_test=stored[15:], y_test=LABELS[15:])
    inputs, labels = get_all(load("a.npz").test)
    assert torch.equal(inputs, torch.from_numpy(pixels[15:]) / 255)
    assert labels.tolist() == LABELS[15:].tolist()


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ({"x": X.astype(object), "y": LABELS}, "Python objects"),
        ({"x": X, "y": LABELS[:5]}, r"x \(20, 2\) and y \(5,\)"),
        ({"x": np.where(X == 7, np.nan, X), "y": LABELS}, r"x\[3\] is NaN"),
        ({"a": X, "b": LABELS}, "its arrays are a, b"),
        ({"x_train": X, "y_train": LABELS, "x_test": X}, "x_test has no counterpart"),
    ],
)
def test_a_bad_archive_is_rejected(arrays, message):
    np.savez("a.npz", **arrays)
    with pytest.raises(BadInput, match=message):
        load("a.npz")


# -- texts -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_a_text_becomes_windows_of_characters(encoding):
    Path("notes.txt").write_text(TEXT, encoding=encoding, newline="\r\n")
    splits = load("notes.txt")
    characters = splits.description["characters"]
    assert (splits.inputs, splits.classes) == ((64,), len(set(TEXT)))
    assert "".join(characters[i] for i in splits.train.inputs.flatten()) == TEXT[:1024]
    assert "".join(characters[i] for i in splits.test.target.flatten()) == TEXT[1027:1091]


def test_a_short_text_gets_shorter_windows():
    Path("notes.txt").write_text(TEXT[:100], encoding="utf-8")
    assert load("notes.txt").inputs == (9,)
    assert load("file('notes.txt', test_fraction=0)").test is None
    with pytest.raises(BadInput, match="too short"):
        load("file('notes.txt', length=50)")


# -- images ------------------------------------------------------------------------------------------------------------


def save_images(folder, color, count=5, size=(6, 4), mode="RGB"):
    Path(folder).mkdir(parents=True, exist_ok=True)
    for i in range(count):
        Image.new(mode, size, color).save(f"{folder}/{mode[0]}{i}.PNG")


@pytest.mark.parametrize("in_memory", [True, False])
def test_subfolders_are_classes(monkeypatch, in_memory):
    monkeypatch.setattr(images, "MAX_DECODED_B", 2**20 * in_memory)
    save_images("pets/red", "red")
    save_images("pets/blue", "blue")
    save_images("pets/.thumbnails", "green")
    Path("pets/red/notes.txt").touch()
    splits = load("pets")
    assert (len(splits.train), len(splits.test), splits.inputs) == (8, 2, (3, 4, 6))
    assert splits.class_names == ("blue", "red")
    assert "left out: red/notes.txt" in splits.notes
    inputs, labels = get_all(splits.train)
    assert torch.equal(inputs[:, 0, 0, 0], labels.float())


def test_train_and_test_folders_are_the_split():
    save_images("pets/train/a", 0, mode="L")
    save_images("pets/train/b", 2**15, mode="I;16", size=(9, 9))
    save_images("pets/Val/b", (0, 0), 2, mode="LA")
    splits = load("pets")
    assert (len(splits.train), splits.inputs, splits.test.target.tolist()) == (10, (1, 64, 64), [1, 1])
    assert (splits.train.inputs[-1] == 128 / 255).all()  # 16 bits are scaled
    assert (splits.test.inputs == 1).all()  # transparent is white
    assert load("file('pets', size=(8, 10))").inputs == (1, 8, 10)
    save_images("pets/Val/c", "red")
    with pytest.raises(BadInput, match="lacks: c"):
        load("pets")


def save_folders(folders):
    for folder in folders.split():
        save_images(f"pets/{folder}", "red", count=2 if "test" in folder.lower() else 5)


@pytest.mark.parametrize(
    "folders",
    [
        "training_set/a training_set/b test_set/a test_set/b",
        "seg_train/a seg_train/b seg_test/a seg_test/b seg_pred",
        "seg_train/seg_train/a seg_train/seg_train/b seg_test/seg_test/a seg_test/seg_test/b seg_pred/seg_pred",
        "TrainImages/a TrainImages/b test/a test/b",
        "a b test/a test/b",
        "a b test_set/a test_set/b val/a",
    ],
)
def test_split_folders_with_other_names_are_no_classes(folders):
    save_folders(folders)
    splits = load("pets")
    assert (splits.class_names, len(splits.train), splits.test.target.tolist()) == (("a", "b"), 10, [0, 0, 1, 1])


@pytest.mark.parametrize(
    "folders",
    [
        "car train",
        "car test train",
        "beaker test_tube",
        "test_tube toy_train",
        "road test_track train_track",
        "beaker/a beaker/b test_tube/a test_tube/b toy_train/a toy_train/b",
    ],
)
def test_classes_may_be_named_like_splits(folders):
    save_folders(folders)
    assert load("pets").class_names == tuple(dict.fromkeys(folder.split("/")[0] for folder in folders.split()))


def test_training_folder_beside_unlabeled_test_images_is_split_at_random():
    save_folders("training_set/a training_set/b test_set")
    splits = load("pets")
    assert (splits.class_names, len(splits.train), len(splits.test)) == (("a", "b"), 8, 2)


@pytest.mark.parametrize(
    "folders",
    [
        "train_images test_images",
        "x_train/a x_train/b x_test/a y_train/a y_train/b y_test/a",
        "x_train/a x_train/b x_test/a x_test/b road/a road/b",
        "bus_images/day bus_images/night train_images/day train_images/night",
    ],
)
def test_unclear_split_folders_are_rejected(folders):
    save_folders(folders)
    with pytest.raises(BadInput, match="may be classes or training and test sets"):
        load("pets")


def test_a_photo_is_turned_upright_and_a_damaged_one_is_named():
    image, exif = Image.fromarray(np.array([[255, 0], [0, 0]], dtype=np.uint8)), Image.Exif()
    exif[0x0112] = 3  # upside down
    for name in "ab":
        Path("pets", name).mkdir(parents=True)
        image.save(f"pets/{name}/1.png", exif=exif)
    assert load("pets").train.inputs[0].tolist() == [[[0, 0], [0, 1]]]
    Path("pets/a/2.jpg").write_text("<html>")
    with pytest.raises(BadInput, match=r"a/2\.jpg cannot be read"):
        load("pets")


@pytest.mark.parametrize("suffix", ["jpg", "png"])
def test_a_truncated_image_in_a_large_folder_is_named_before_training(monkeypatch, suffix):
    monkeypatch.setattr(images, "MAX_DECODED_B", 0)
    save_folders("a b")
    file = Path(f"pets/b/z.{suffix}")
    Image.fromarray(np.random.default_rng(0).integers(256, size=(64, 64, 3), dtype=np.uint8)).save(file)
    whole = file.read_bytes()
    file.write_bytes(whole + bytes(5000))  # cameras append data of their own
    splits = load("pets")
    file.write_bytes(whole[: len(whole) // 2])
    for read in (lambda: [get_all(splits.train), get_all(splits.test)], lambda: load("pets")):
        with pytest.raises(BadInput, match=rf"b/z\.{suffix} cannot be read"):
            read()


# -- pretrained models -------------------------------------------------------------------------------------------------

SMALL = {"vocab_size": 40, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}


def save_model(kind, *, tokenizer=True, **config):
    """Save a configuration without weights, and a tokenizer of the words in `TEXT`."""
    transformers = pytest.importorskip("transformers")
    transformers.AutoConfig.for_model(kind, **config).save_pretrained(kind)
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *sorted(set(TEXT.split()))]
    if tokenizer:
        vocabulary = {word: i for i, word in enumerate(words)}
        transformers.BertTokenizer(vocab=vocabulary, strip_accents=False).save_pretrained(kind)
    Path("notes.txt").write_text(TEXT, encoding="utf-8")
    return words


def train_briefly(task):
    task = dataclasses.replace(task, steps=2, batch_size=2)
    assert mh.train(task, mh.Plan(workers=1, engine="eager"), progress=False).history[-1]["test_loss"] > 0
    return load(task.data)


@pytest.mark.slow
@pytest.mark.parametrize("tokenizer", [True, False])
def test_a_causal_model_predicts_the_next_token_within_its_context(tokenizer):
    words = save_model("gpt2", tokenizer=tokenizer, n_positions=16, bos_token_id=0, eos_token_id=0, **SMALL)
    splits = train_briefly(mh.Task(model="hf:gpt2", data="notes.txt"))
    vocabulary, text = (words, TEXT.split()) if tokenizer else (sorted(set(TEXT)), list(TEXT))
    assert [[vocabulary[i] for i in ids] for ids in splits.train[0]] == [text[:16], text[1:17]]


@pytest.mark.slow
def test_an_encoder_predicts_hidden_tokens():
    words = save_model("bert", intermediate_size=8, max_position_embeddings=22, **SMALL)
    inputs, target = train_briefly(mh.Task(model="hf:bert", data="notes.txt")).train[0]
    assert torch.equal(inputs == words.index("[MASK]"), target != -100)
    assert (target != -100).sum() == 3
    assert [words[i] for i in inputs.where(target == -100, target)] == ["[CLS]", *TEXT.split()[:20], "[SEP]"]


@pytest.mark.slow
def test_an_encoder_decoder_continues_the_text():
    words = save_model("t5", d_kv=4, d_ff=8, num_decoder_layers=1, decoder_start_token_id=0, **SMALL)
    inputs, target = train_briefly(mh.Task(model="hf:t5", data="file('notes.txt', length=8)")).train[0]
    assert [words[i] for i in (*inputs["input_ids"], *target)] == TEXT.split()[:8]
    assert inputs["decoder_input_ids"].tolist() == [0, *target[:-1].tolist()]


@pytest.mark.slow
def test_a_model_with_a_tokenizer_reads_the_text_column():
    words = save_model("bert", intermediate_size=8, **SMALL)
    Path("a.csv").write_text("by,review,label\n" + "me,the door is open,good\nyou,shut,bad\n" * 5)
    train = train_briefly(mh.Task(model="hf:bert", data="a.csv")).train
    inputs, target = train.rows(torch.stack([train.target.argmax(), train.target.argmin()]))
    assert [words[i] for i in inputs["input_ids"][1]] == ["[CLS]", "shut", "[SEP]", "[PAD]", "[PAD]", "[PAD]"]
    assert (inputs["attention_mask"][1].tolist(), target[1]) == ([1, 1, 1, 0, 0, 0], 0)


@pytest.mark.slow
def test_images_get_the_size_and_normalization_of_the_model():
    save_model("vit", tokenizer=False, image_size=8, patch_size=4, intermediate_size=8, **SMALL)
    settings = {"size": {"height": 8, "width": 8}, "image_mean": [0.5] * 3, "image_std": [0.25] * 3}
    Path("vit/preprocessor_config.json").write_text(json.dumps(settings))
    save_images("pets/blue", "blue")
    save_images("pets/red", "red")
    inputs, _ = train_briefly(mh.Task(model="hf:vit", data="pets")).train[0]
    assert torch.equal(inputs, torch.tensor([-2.0, -2, 2]).view(3, 1, 1).expand(3, 8, 8))


@pytest.mark.e2e("timm")
def test_images_for_timm_match_its_own_transform():
    timm = pytest.importorskip("timm")
    ramp = np.add.outer(np.arange(300), np.arange(400)) * 255 // 700
    image = Image.fromarray(np.stack([ramp, ramp[::-1], ramp[:, ::-1]], -1).astype(np.uint8))
    for name in "ab":
        Path("pets", name).mkdir(parents=True)
        image.save(f"pets/{name}/1.png")
    config = timm.data.resolve_data_config(pretrained_cfg=timm.get_pretrained_cfg("resnet18").to_dict())
    inputs, _ = load(mh.Task(model="timm:resnet18", data="pets").data).train[0]
    # timm rounds the scaled size and the crop to whole pixels: two gray levels of this ramp.
    torch.testing.assert_close(inputs, timm.data.create_transform(**config)(image), atol=0.04, rtol=0)


@pytest.mark.parametrize("suffix", ["jpg", "pgm"])
def test_turned_and_16_bit_images_keep_their_shape_and_range(tmp_path, suffix):
    from PIL import Image

    exif = Image.Exif()
    exif[0x0112] = 6
    for name in "ab":
        (tmp_path / name).mkdir()
        if suffix == "jpg":
            Image.new("L", (8, 4), 128).save(tmp_path / name / "1.jpg", exif=exif)
        else:
            (tmp_path / name / "1.pgm").write_bytes(b"P5 4 8 65535\n" + b"\x80\x00" * 32)
    assert torch.equal(mh.data.load(tmp_path).train.inputs, torch.full((2, 1, 8, 4), 128) / 255)
