"""Training, apply, load, an export and its further training give a model the same tensors for the same sample."""

import json
import tempfile
from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

import manyhands as mh
from manyhands.api.tasks.resumed_data import restore_file_version
from manyhands.cli import main
from manyhands.errors import BadInput
from manyhands.tasks.data.user_files.answer_tokens import tokenize_prompt
from manyhands.tasks.data.user_files.reader import record_digest
from tests.api.trained.files import LABELS, TEXTS, publish, train, write_csv, write_jsonl, write_photos

FROZEN = {"optimizer": "sgd(lr=1e-30)", "steps": 1}
CELLS = {
    "amount": st.sampled_from(["", "NA"]) | st.floats(-1e4, 1e4).map("{:.2f} €".format),
    "count": st.integers(0, 9).map(str),
    "shop": st.sampled_from(["Köln", "KÖLN", "New York", 'a, "b"', "007", ""]),
    "shop_id": st.sampled_from(["3", "14", "15"]),
    "when": st.just("") | st.datetimes().map(lambda x: f"{2020 + x.year % 3}-{x.month:02}-{x.day % 28 + 1} {x:%H:%M}"),
}


@st.composite
def tables(draw):
    names = draw(st.permutations(list(CELLS)))[: draw(st.integers(1, len(CELLS)))]
    targets = draw(st.sampled_from([["no", "yes", "Yes"], ["01", "007"], [str(k / 4) for k in range(1, 40)]]))
    rows = draw(st.lists(st.tuples(*(CELLS[name] for name in names)), min_size=12, max_size=30))
    return [*names, "size", "y"], [[*row, k * 5 % 13, targets[k % len(targets)]] for k, row in enumerate(rows)]


def load_further(folder, path, **options):
    return mh.data.load(
        mh.Task(model=folder, data=f"file({str(path)!r}, {', '.join(f'{k}={x!r}' for k, x in options.items())})").data
    )


def get_all(part):
    return part.rows(torch.arange(len(part)))


@pytest.mark.wide
@settings(max_examples=12, deadline=None)
@given(tables(), st.randoms(use_true_random=False))
def test_every_form_of_a_tables_model_gets_the_same_tensors(table, random):
    header, rows = table
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        result = train(folder / "run", data=write_csv(folder / "a.csv", header, rows), **FROZEN)
        first = mh.data.load(result.task.data)
        is_test = torch.isin(torch.arange(len(rows)), first.test_places)
        mh.export(folder / "run", folder / "model")
        order = random.sample(range(len(header)), len(header))
        other = write_csv(
            folder / "b.csv", [header[k].upper() for k in order], [[row[k] for k in order] for row in rows]
        )
        for source in "run", "model":
            trained = mh.load(folder / source)
            for samples in other, [dict(zip(header, row, strict=True)) for row in rows]:
                assert torch.equal(trained.preprocess(samples)[~is_test], first.train.inputs)
            assert first.test is None or torch.equal(trained.preprocess(other)[is_test], first.test.inputs)
        torch.testing.assert_close(
            get_all(load_further(folder / "model", other).train), get_all(first.train), rtol=0, atol=0
        )
        kept = sorted(random.sample((~is_test).nonzero()[:, 0].tolist(), 3))
        part = load_further(
            folder / "model", write_csv(folder / "c.csv", header, [rows[k] for k in kept]), test_fraction=0
        )
        places = (~is_test).cumsum(0)[kept] - 1
        torch.testing.assert_close(get_all(part.train), first.train.rows(places), rtol=0, atol=0)


@pytest.fixture(scope="module")
def language_model(tmp_path_factory):
    return publish(tmp_path_factory.mktemp("model"), "gpt2")


WORDS = st.lists(st.integers(0, 56).map("w{}".format), min_size=1, max_size=3).map(" ".join)


@pytest.mark.wide
@settings(max_examples=5, deadline=None)
@given(st.none() | WORDS, st.lists(st.tuples(WORDS, WORDS), min_size=2, max_size=5))
def test_every_form_of_a_chat_model_gets_the_same_tokens(language_model, system, turns):
    start = [] if system is None else [{"role": "system", "content": system}]
    chats = [{"chat": [*start, {"role": "user", "content": x}, {"role": "assistant", "content": y}]} for x, y in turns]
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        path = write_jsonl(Path(name, "a.jsonl"), chats)
        data = f"file({str(path)!r}, messages_key='chat', test_fraction=0)"
        first = mh.data.load(train(Path(name, "run"), model=language_model, data=data, **FROZEN).task.data).train
        mh.export(Path(name, "run"), folder := Path(name, "model"))
        torch.testing.assert_close(get_all(load_further(folder, path).train), get_all(first), rtol=0, atol=0)
        samples = [first[k] for k in range(len(turns))]
        expected = [inputs["input_ids"][: int((labels < 0).sum()) + 1].tolist() for inputs, labels in samples]
        prompts = []
        patch.setattr(
            "manyhands.api.trained.inputs.tokenize_prompt",
            lambda *args, **kwargs: prompts.append(tokenize_prompt(*args, **kwargs)) or prompts[-1],
        )
        for trained in mh.load(Path(name, "run")), mh.load(folder):
            trained.predict(path, max_tokens=1)
            trained.predict([question for question, _ in turns], max_tokens=1)
        assert prompts == expected * 4


@pytest.mark.wide
def test_a_pair_of_texts_is_tokenized_as_one_sample(tmp_path):
    path = write_csv(tmp_path / "a.csv", ["a", "b", "label"], zip(TEXTS, TEXTS[::-1], LABELS, strict=True))
    data = f"file({str(path)!r}, text_column=['a', 'b'], test_fraction=0)"
    result = train(tmp_path / "run", model=publish(tmp_path / "source", "bert"), data=data, **FROZEN)
    mh.export(tmp_path / "run", tmp_path / "model")
    trained = mh.load(tmp_path / "model")
    expected = dict(trained.tokenizer(TEXTS, TEXTS[::-1], padding=True, return_tensors="pt"))
    found = [get_all(x.train)[0] for x in (mh.data.load(result.task.data), load_further(tmp_path / "model", path))]
    for inputs in *found, trained.preprocess(path), trained.preprocess({"b": TEXTS[::-1], "a": TEXTS}):
        torch.testing.assert_close(inputs, expected, rtol=0, atol=0)


@pytest.fixture
def exported(tmp_path):
    rows = [("nsw"[i % 3], i % 17, "bc"[i % 17 > 8]) for i in range(90)]
    data = write_csv(tmp_path / "a.csv", ["shop", "size", "label"], rows)
    train(tmp_path / "run", data=data, optimizer="adam(lr=0.05)", steps=20)
    mh.export(tmp_path / "run", tmp_path / "model")
    return tmp_path / "model"


def test_further_training_appends_classes_and_keeps_the_answers(exported, tmp_path, caplog):
    path = write_csv(
        tmp_path / "b.csv", ["size", "label", "shop"], [(i % 9, "Ca"[i % 2], "ne"[i % 3 == 0]) for i in range(40)]
    )
    train(tmp_path / "next", model=exported, data=path, **FROZEN)
    assert "column shop: 14 of 40 count as missing" in caplog.text
    before, after = mh.load(exported), mh.load(tmp_path / "next")
    assert after.class_names == ("b", "c", "a")
    inputs = before.preprocess(path)
    assert torch.equal(after.preprocess(path), inputs)
    torch.testing.assert_close(after(inputs)[:, :2], before(inputs))
    assert after(inputs).argmax(1).max() < 2


@pytest.mark.wide
def test_a_column_that_varies_only_among_test_rows_leaves_the_split_of_further_training(tmp_path):
    def write(odd_row):
        rows = [(7 + (i == odd_row), i * 37 % 101, i % 2) for i in range(60)]
        return write_csv(tmp_path / "a.csv", ["rare", "size", "y"], rows)

    odd_row = next(k for k in range(60) if k in mh.data.load(write(k)).test_places)
    first = mh.data.load(train(tmp_path / "run", data=write(odd_row), **FROZEN).task.data)
    assert first.inputs == (1,)
    mh.export(tmp_path / "run", tmp_path / "model")
    further = load_further(tmp_path / "model", tmp_path / "a.csv")
    assert {*further.test_places.tolist(), odd_row} == set(first.test_places.tolist())


def test_further_training_says_what_it_cannot_keep(exported, tmp_path):
    lacking = write_csv(tmp_path / "b.csv", ["size", "label"], [(i % 9, "bc"[i % 2]) for i in range(40)])
    with pytest.raises(BadInput, match="no columns named 'shop'"):
        load_further(exported, lacking)
    assert load_further(exported, lacking, exported=False).inputs == (1,)
    with pytest.raises(BadInput, match="reads column shop as it was trained to"):
        load_further(exported, tmp_path / "a.csv", ignore="shop")
    assert not load_further(exported, tmp_path / "a.csv").differences
    assert "flatters" in load_further(exported, tmp_path / "a.csv", test_fraction=0.5).differences[0]


@pytest.mark.wide
def test_a_run_of_version_1_resumes_with_its_split_and_columns(tmp_path):
    rows = [(f"2024-03-{i % 28 + 1:02}", i % 7, ("01", "2")[i % 2]) for i in range(50)]
    path, task = (
        write_csv(tmp_path / "a.csv", ["day", "size", "y"], rows),
        {"optimizer": "sgd(lr=0.1)", "batch_size": 8},
    )
    train(run := tmp_path / "run", data=f"file({str(path)!r}, version=1)", steps=2, **task)
    description = json.loads((run / "data.json").read_text())
    older = {key: value for key, value in description.items() if key not in ("version", "seen", "usual_class")}
    (run / "data.json").write_text(json.dumps(older))
    resumed = train(run, data=path, steps=4, resume=True, **task)
    assert (resumed.class_names, len(description["inputs"]), description["test_samples"]) == (("1", "2"), 1, 10)
    whole = train(None, data=f"file({str(path)!r}, version=1)", steps=4, **task)
    torch.testing.assert_close(resumed.state, whole.state, rtol=0, atol=0)
    assert mh.load(run).evaluate(path, test_rows=True)["accuracy"] == whole.summary.test_accuracy


def test_a_study_goes_on_with_the_version_that_it_began_with(tmp_path):
    task = mh.Task(data=write_csv(path := tmp_path / "a.csv", ["x", "y"], [(i % 7, i % 2) for i in range(50)]))
    record_digest(tmp_path, path, must_match=False)
    assert restore_file_version(task, tmp_path) is task
    older = {key: x for key, x in json.loads((tmp_path / "data.json").read_text()).items() if key != "version"}
    (tmp_path / "data.json").write_text(json.dumps(older))
    record_digest(tmp_path, path, must_match=True)
    assert restore_file_version(task, tmp_path).data.endswith("version=1)")


def test_a_folder_without_labels_is_no_class_and_a_bad_image_costs_one_answer(tmp_path, capsys):
    photos = write_photos(tmp_path / "photos", 3)
    train(tmp_path / "run", data=photos, **FROZEN)
    (photos / "red").rename(photos / "Test")
    with pytest.raises(BadInput, match="subfolder Test may be a class"):
        mh.data.load(photos)
    (photos / "Test" / "1.png").write_bytes(b"")
    assert main(["apply", str(tmp_path / "run"), str(photos / "Test"), "--json"]) == 0
    answers = json.loads(capsys.readouterr().out)["answers"]
    assert [answer["prediction"] is None for answer in answers] == [False, True, False]
    assert "1.png cannot be read" in answers[1]["error"]
