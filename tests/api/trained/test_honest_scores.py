"""No sample is scored as new that the model has been trained on, unless the score says so."""

import json
import re
import shutil

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import manyhands as mh
from manyhands._internal.model_names import find_export_fingerprints
from manyhands.cli import main
from manyhands.errors import BadInput
from manyhands.tasks.data.user_files.fingerprints import FINGERPRINT_FILE
from manyhands.tasks.data.user_files.overlap import TrainingOverlap
from tests.api.trained.files import LABELS, PAIRS, TEXTS, publish, train, write_csv, write_jsonl, write_photos
from tests.api.trained.test_encoding import FROZEN, load_further


def flip_coins(count, width=12, seed=0):
    generator = np.random.default_rng(seed)
    return generator.normal(size=(count, width)), generator.choice(["a", "b"], count)


def write_table(path, x, labels):
    header = [*(f"x{k}" for k in range(x.shape[1])), "label"]
    return write_csv(path, header, ([*row, label] for row, label in zip(x.tolist(), labels, strict=True)))


def train_and_export(folder, data, **task):
    """Return the export, and the places of its test samples."""
    result = train(folder / "run", data=data, **FROZEN, **task)
    mh.export(folder / "run", folder / "model")
    return folder / "model", list_tested(mh.data.load(result.task.data))


def list_tested(splits):
    return set(splits.test_places.tolist())


def get_overlap(splits):
    return TrainingOverlap.from_description(splits.description)


@given(st.integers(0, 99), st.integers(10, 80), st.booleans())
def test_copies_stay_on_one_side_also_with_other_labels(tmp_path_factory, seed, count, is_archive):
    originals = np.random.default_rng(seed).integers(count, size=3 * count)
    x, labels = flip_coins(count, seed=seed)[0][originals], flip_coins(3 * count, seed=seed)[1]
    path = tmp_path_factory.mktemp("copies") / ("a.npz" if is_archive else "a.csv")
    np.savez(path, x=x, y=labels) if is_archive else write_table(path, x, labels)
    places = (splits := mh.data.load(path)).test_places.numpy()
    assert set(originals[places]).isdisjoint(np.delete(originals, places))
    assert get_overlap(splits)[:4] == (len(places), 0, 0, "")


@pytest.mark.wide
@pytest.mark.parametrize("kind", ["images", "texts", "records"])
def test_other_kinds_of_samples_are_recognized(tmp_path, kind):
    task = {} if kind == "images" else {"model": publish(tmp_path / "base", "bert" if kind == "texts" else "gpt2")}
    if kind == "images":
        for file in list((data := write_photos(tmp_path / "photos")).rglob("*.png")):
            shutil.copy(file, file.with_stem(f"{file.stem} copy"))
    elif kind == "texts":
        texts = TEXTS + [text.upper() for text in TEXTS]
        data = write_csv(tmp_path / "a.csv", ["text", "label"], zip(texts, LABELS * 2, strict=True))
    else:
        data = write_jsonl(tmp_path / "a.jsonl", PAIRS * 2)
    model, tested = train_and_export(tmp_path, data, **task)
    assert tested
    assert {k ^ 1 if kind == "images" else (k + 40) % 80 for k in tested} == tested
    whole, own = (mh.load(model).evaluate(data, test_rows=x)["overlap"] for x in (False, True))
    assert (whole["samples"] - whole["trained"], own["samples"], own["trained"]) == (len(tested), len(tested), 0)


def test_a_text_that_repeats_itself_says_so(tmp_path):
    lines = [f"This is the line with the number {k:04}.\n" for k in range(100)]
    for copies, trained in (1, 0), (2, 20):
        (tmp_path / "a.txt").write_text("".join(lines * copies))
        assert get_overlap(mh.data.load(tmp_path / "a.txt"))[:2] == (10 * copies, trained)


def test_a_file_without_copies_is_split_alike_by_versions_2_and_3(tmp_path):
    path = write_table(tmp_path / "a.csv", *flip_coins(200))
    second, third = (list_tested(mh.data.load(f"file({str(path)!r}, version={version})")) for version in (2, 3))
    assert second == third


def test_inputs_with_few_values_are_all_trained_on_and_the_score_says_why(tmp_path):
    rows = [("abc"[i % 3], i % 4, "ny"[i % 5 == 0]) for i in range(300)]
    splits = mh.data.load(write_csv(tmp_path / "a.csv", ["shop", "size", "label"], rows))
    assert (len(splits.train.inputs.unique(dim=0)), get_overlap(splits).trained) == (12, len(splits.test))
    assert "the inputs have few values" in str(get_overlap(splits))


@given(st.integers(0, 999), st.sampled_from([(3, 100), (5, 5), (2, 50)]))
def test_each_class_is_tested_or_named(tmp_path_factory, seed, sizes):
    x, labels = flip_coins(sum(sizes), 1, seed)[0], np.repeat(["fraud", "ok"], sizes)
    splits = mh.data.load(write_table(tmp_path_factory.mktemp("rare") / "a.csv", x, labels))
    assert splits.train.target.unique().tolist() == [0, 1]
    assert 0 in splits.test.target or (sizes[0] < 3 and "classes of which no sample is tested: fraud" in splits.notes)


EDITS = {
    "one column rounded": lambda x: np.c_[x[:, :1].round(2), x[:, 1:]],
    "one column converted": lambda x: np.c_[x[:, :-1], x[:, -1:] * 1.1],
    "all rounded": lambda x: x.round(4),
    "half precision": lambda x: x.astype(np.float16),
    "one decimal": lambda x: x.round(1),
    "all doubled": lambda x: 2 * x,
    "whole numbers": np.round,
    "noise": lambda x: x + flip_coins(*x.shape, seed=1)[0] / 100,
}


@pytest.fixture(scope="module", params=[30, 8, 3])
def coins(request, tmp_path_factory):
    folder, (x, labels) = tmp_path_factory.mktemp("coins"), flip_coins(400, request.param)
    return x, labels, *train_and_export(folder, write_table(folder / "a.csv", x, labels))


@pytest.mark.covering
@pytest.mark.parametrize("edit", EDITS)
def test_edited_training_rows_are_not_tested_in_silence(coins, tmp_path, edit):
    x, labels, model, tested = coins
    path = write_table(tmp_path / "b.csv", EDITS[edit](x), labels)
    further = load_further(model, path)
    assert get_overlap(further).may_flatter
    assert TrainingOverlap(**mh.load(model).evaluate(path)["overlap"]).may_flatter
    if edit.startswith("one column"):
        assert list_tested(further) <= tested
        assert len(further.test) > len(tested) * 0.7


@pytest.mark.wide
def test_new_rows_get_no_note_and_new_labels_move_no_row(coins, tmp_path):
    x, labels, model, tested = coins
    new = write_table(tmp_path / "new.csv", *flip_coins(*x.shape, seed=2))
    assert not get_overlap(load_further(model, new)).may_flatter
    assert not TrainingOverlap(**mh.load(model).evaluate(new)["overlap"]).may_flatter
    for options in {}, {"exported": False}:
        assert list_tested(load_further(model, write_table(tmp_path / "b.csv", x, labels[::-1]), **options)) == tested


def test_changed_copies_within_a_file_are_reported(tmp_path):
    x, labels = flip_coins(200)
    splits = mh.data.load(write_table(tmp_path / "a.csv", np.r_[x, EDITS["one column rounded"](x)], [*labels] * 2))
    tested = list_tested(splits)
    assert get_overlap(splits).similar == sum((k + 200) % 400 not in tested for k in tested)


@pytest.mark.wide
def test_fingerprints_outlast_further_training_on_other_rows(tmp_path):
    first, second = (write_table(tmp_path / f"{k}.csv", *flip_coins(100, seed=k)) for k in range(2))
    model, tested = train_and_export(tmp_path / "first", first)
    model, _ = train_and_export(tmp_path / "second", second, model=model)
    assert mh.load(model).evaluate(first)["overlap"]["trained"] == 100 - len(tested)
    assert list_tested(load_further(model, first, test_fraction=0.5)) == tested
    find_export_fingerprints(model).unlink()
    model, _ = train_and_export(tmp_path / "third", second, model=model)
    assert f"left no {FINGERPRINT_FILE}" in mh.load(model).evaluate(first)["overlap"]["unknown"]


@pytest.mark.wide
def test_a_shared_export_has_no_fingerprints(tmp_path):
    table = write_table(tmp_path / "a.csv", *flip_coins(100))
    model, tested = train_and_export(tmp_path / "own", table)
    shared = shutil.copytree(model, tmp_path / "elsewhere/model")
    assert sorted(path.name for path in shared.iterdir()) == ["model.json", "model.safetensors"]
    assert f"left no {FINGERPRINT_FILE}" in mh.load(shared).evaluate(table)["overlap"]["unknown"]
    renamed = model.rename(model.with_name("renamed"))
    assert mh.load(renamed).evaluate(table)["overlap"]["trained"] == 100 - len(tested)
    shutil.copy(find_export_fingerprints(renamed), shared / FINGERPRINT_FILE)  # where earlier releases have put them
    assert mh.load(shared).evaluate(table)["overlap"]["trained"] == 100 - len(tested)


@pytest.mark.wide
def test_the_summary_opens_with_the_score_and_counts_a_test_files_training_rows(tmp_path, capsys):
    x, labels = flip_coins(100)
    data, test = (
        write_table(tmp_path / "a.csv", x[:70], labels[:70]),
        write_table(tmp_path / "b.csv", x[60:], labels[60:]),
    )
    words = ["train", "--data", str(data), "--test-data", str(test), "--steps", "1", "--workers", "1", "--log", "none"]
    assert main([*words, "--out", str(tmp_path / "run")]) == 0
    title, *lines = capsys.readouterr().out.splitlines()
    names = [line.strip().partition("  ")[0] for line in lines]
    assert names[:7] == ["test accuracy", "linear model", "baseline", "test loss", "overlap", "files", "apply it"]
    assert ("worker" in title, "sent" in names, "on 10 of the 40 scored rows" in lines[4]) == (False, False, True)
    assert main([*words, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["overlap"]["trained"] == 10


def write_visits(path, count):
    x, labels = flip_coins(count, 1)
    rows = (
        (f"p{k % 20}", np.datetime64("2024-01-01") + np.timedelta64(k // 2, "D"), x[k, 0], labels[k])
        for k in range(count)
    )
    return write_csv(path, ["patient", "day", "x", "label"], rows)


def test_groups_stay_on_one_side_in_further_training(tmp_path):
    model, tested = train_and_export(tmp_path, write_visits(tmp_path / "a.csv", 100), split_by_group="patient")
    assert (len(patients := {k % 20 for k in tested}), len(tested)) == (4, 20)
    further = load_further(model, write_visits(tmp_path / "b.csv", 200))
    assert list_tested(further) == {k for k in range(200) if k % 20 in patients}
    assert mh.load(model).predict({"day": "2024-01-05", "x": 0.5})
    assert len({k % 20 for k in list_tested(load_further(model, tmp_path / "b.csv", split_by_group=False))}) > 4


@pytest.mark.wide
def test_the_latest_rows_are_tested_also_after_a_resume(tmp_path, capsys):
    path, run = write_visits(tmp_path / "a.csv", 100), str(tmp_path / "run")
    words = ["train", "--data", str(path), "--split-by-time", "day", "--workers", "1", "--log", "none"]
    assert main([*words, "--steps", "1", "--out", run]) == 0
    assert main(["train", "--resume", "--steps", "2", "--out", run]) == 0
    assert capsys.readouterr().err.count("tested on the rows with day from 2024-02-10 on") == 2
    mh.export(run, tmp_path / "model")
    assert list_tested(load_further(tmp_path / "model", write_visits(path, 200))) == set(range(160, 200))
    assert mh.load(run).evaluate(path, test_rows=True)["samples"] == 120


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("split_by_time='patient'", "neither a date nor a number"),
        ("split_by_group='label'", "cannot choose the test set"),
        ("split_by_group='ward'", "no columns named 'ward'"),
        ("split_by_group='patient', split_by_time='day'", "Give one of them"),
    ],
)
def test_an_impossible_split_is_rejected(tmp_path, options, message):
    with pytest.raises(BadInput, match=message):
        mh.data.load(f"file({str(write_visits(tmp_path / 'a.csv', 50))!r}, {options})")


@pytest.mark.wide
def test_a_run_of_version_2_resumes_with_its_split(tmp_path):
    x, labels = flip_coins(30)
    path, task = write_table(tmp_path / "a.csv", np.r_[x, x], [*labels] * 2), {"optimizer": "sgd(lr=0.1)"}
    train(tmp_path / "run", data=(data := f"file({str(path)!r}, version=2)"), steps=2, **task)
    (tmp_path / "run" / FINGERPRINT_FILE).unlink()
    resumed = train(tmp_path / "run", data=path, steps=4, resume=True, **task)
    torch.testing.assert_close(resumed.state, train(None, data=data, steps=4, **task).state, rtol=0, atol=0)
    assert resumed.overlap.trained > 0


@pytest.mark.wide
def test_new_rows_are_trained_on_although_the_test_set_is_too_small(tmp_path):
    x, labels = flip_coins(500)
    first = write_table(tmp_path / "a.csv", x[:300], labels[:300])
    model, _ = train_and_export(tmp_path / "first", f"file({str(first)!r}, test_fraction=0.02)")
    model, _ = train_and_export(tmp_path / "second", f"file({str(first)!r}, test_fraction=0.2)", model=model)
    path = write_table(tmp_path / "b.csv", x, labels)
    assert list_tested(load_further(model, path)) <= list_tested(mh.data.load(path))


@pytest.mark.wide
@given(st.integers(0, 99))
def test_a_dominant_row_is_trained_on(tmp_path_factory, value):
    x, labels = flip_coins(300, 3)
    x[:150] = value
    splits = mh.data.load(write_table(tmp_path_factory.mktemp("idle") / "a.csv", x, labels))
    assert min(list_tested(splits)) >= 150
    assert not get_overlap(splits).may_flatter


@pytest.mark.wide
def test_new_rows_of_trained_groups_are_counted_and_not_tested(tmp_path):
    def write(name, first):
        rows = ((k % 20, first + k % 7, k % 2) for k in range(200))
        return write_csv(tmp_path / name, ["shop", "size", "label"], rows)

    model, tested = train_and_export(tmp_path, old := write("a.csv", 0), split_by_group="shop")
    assert mh.load(model).evaluate(old, test_rows=True)["samples"] == len(tested) == 40
    assert mh.load(model).evaluate(new := write("b.csv", 0.5))["overlap"]["grouped"] == 160
    assert list_tested(load_further(model, new, test_fraction=0.5)) == tested
    model, _ = train_and_export(tmp_path / "random", old)
    assert "not split by these groups" in get_overlap(load_further(model, new, split_by_group="shop")).unknown


@pytest.mark.wide
def test_wide_rescaled_and_stamped_copies_are_reported(tmp_path):
    x, labels = flip_coins(200, 300)
    np.savez(path := tmp_path / "a.npz", x=x, y=labels)
    model, tested = train_and_export(tmp_path / "wide", path)
    np.savez(path, x=x.astype(np.float16), y=labels)
    assert list_tested(load_further(model, path)) <= tested
    model, _ = train_and_export(tmp_path, write_table(path := tmp_path / "a.csv", x[:, :9], labels))
    assert get_overlap(load_further(model, write_table(path, 100 * x[:, :9], labels), exported=False)).unknown
    stamped = mh.data.load(write_table(path, np.c_[np.tile(x[:, :16] > 0, (3, 1)), x.flat[:600]], [*labels] * 3))
    assert get_overlap(stamped).similar > 0.8 * len(stamped.test)


def test_close_times_are_no_copies_and_neither_are_zeros_and_gaps(tmp_path):
    rows = [
        (np.datetime64("2024-01-01T00:00:00") + np.timedelta64(k // 2, "s"), ("0", "")[k % 2], k % 3)
        for k in range(400)
    ]
    splits = mh.data.load(write_csv(tmp_path / "a.csv", ["at", "size", "label"], rows))
    assert not re.search("repeat|copies", " ".join(splits.notes).replace(str(tmp_path), ""))


def test_each_of_a_few_repeated_samples_is_trained_on_and_the_score_says_so(tmp_path):
    x, _ = flip_coins(4)
    splits = mh.data.load(write_table(tmp_path / "a.csv", np.tile(x, (8, 1)), list("aabb") * 8))
    assert (len(splits.train.inputs.unique(dim=0)), get_overlap(splits).trained) == (4, len(splits.test))
