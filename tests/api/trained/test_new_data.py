"""What apply says about new data, how it reads a large file, and the scores of evaluate."""

import csv
import json
import os
from unittest import mock

import numpy as np
import pyarrow as pa
import pytest
import torch
from pyarrow import parquet

import manyhands as mh
from manyhands.api.trained import inputs
from manyhands.cli import main
from manyhands.errors import BadInput
from manyhands.tasks.data.user_files import decoding
from tests.api.trained.files import PAIRS, publish, train, write_csv, write_jsonl

HEADER = ["id", "member", "area", "label"]
ROWS = [
    [f"{i:03}", ("Yes", "No")[i % 2], 30 + i * 7 % 170, "abc"[(i % 2 + i * 7 % 170 // 100 + (i % 11 == 0)) % 3]]
    for i in range(200)
]
QUICK = {"optimizer": "adam(lr=0.05)", "steps": 20}


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("trained")
    train(folder / "run", data=write_csv(folder / "a.csv", HEADER, ROWS), **QUICK)
    return folder / "run"


def change(column, spell):
    return [
        [spell(i, cell) if name == column else cell for name, cell in zip(HEADER, row, strict=True)]
        for i, row in enumerate(ROWS)
    ]


def read_answers(path):
    with path.open(newline="", encoding="utf-8") as file:
        return list(csv.DictReader(file))


@pytest.mark.parametrize(
    ("rows", "note"),
    [
        (
            change("member", lambda _, x: x[0]),
            "column member: 200 of 200 count as missing, since the model knows only no, yes; line 2 has 'Y'",
        ),
        (change("area", lambda i, x: "" if i == 3 else x), "column area: 1 of 200 are missing; line 5 has ''"),
        (
            change("area", lambda i, x: -1 if i > 197 else x),
            "column area: 2 of 200 lie far outside the range of training",
        ),
        (change("area", lambda _, x: x / 1000), "Is the unit the same?"),
        (change("area", lambda i, x: "large" if i == 9 else x), "line 11 has 'large' in column area"),
    ],
    ids=lambda x: x[:20] if isinstance(x, str) else "",
)
def test_a_difference_is_reported_and_strict_rejects_it(run, tmp_path, capsys, rows, note):
    command = [
        "apply",
        str(run),
        str(write_csv(tmp_path / "new.csv", HEADER, rows)),
        "--out",
        str(out := tmp_path / "b.csv"),
    ]
    assert main([*command, "--strict"]) == 2
    assert (note in capsys.readouterr().err, out.exists()) == (True, False)
    assert main(command) == 0
    assert note in capsys.readouterr().err
    assert len(read_answers(out)) == 200


def test_data_like_that_of_training_passes_strict(run, caplog):
    for rows in ROWS, ROWS[:1], ROWS[::5]:
        assert len(mh.load(run).predict([dict(zip(HEADER, row, strict=True)) for row in rows], strict=True)) == len(
            rows
        )
    assert not caplog.text


def test_bad_rows_get_empty_answers_and_copied_cells_stay_text(run, tmp_path, monkeypatch):
    monkeypatch.setattr(inputs, "TABLE_BATCH_SIZE", 2)
    lines = ["id,member,area", "007,Yes,?5", "-1.50,No,40,3", "=A1,No,40", "8,No,40", "9,No,inf", "1e3,No,40"]
    (path := tmp_path / "new.csv").write_text("\n".join(lines))
    out = tmp_path / "b.csv"
    assert main(["apply", str(run), str(path), "--copy", "ID", "--probabilities", "--out", str(out)]) == 0
    answers = read_answers(out)
    assert list(answers[0]) == ["row", "id", "prediction", "probability", *(f"probability_{x}" for x in "abc"), "error"]
    assert [answer["id"] for answer in answers] == ["007", "-1.50", "'=A1", "8", "9", "1e3"]
    assert [answer["error"][:10] for answer in answers] == ["line 2 has", "line 3 has", "", "", "line 6 has", ""]
    assert [bool(answer["prediction"]) for answer in answers] == [not answer["error"] for answer in answers]
    assert sum(float(answers[2][f"probability_{x}"]) for x in "abc") == pytest.approx(1)
    parquet.write_table(pa.table({"id": [2**62 + 1], "member": ["No"], "area": [40]}), tmp_path / "new.parquet")
    assert mh.load(run).predict(tmp_path / "new.parquet", copy="id")[0]["id"] == str(2**62 + 1)


def test_an_interruption_keeps_the_answers_that_are_done(run, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(inputs, "TABLE_BATCH_SIZE", 64)
    calls, answer = [], mh.TrainedModel._answer

    def interrupt(*args):
        if len(calls) == 2:
            raise KeyboardInterrupt
        return calls.append(1) or answer(*args)

    monkeypatch.setattr(mh.TrainedModel, "_answer", interrupt)
    assert main(["apply", str(run), str(run.parent / "a.csv"), "--out", str(tmp_path / "b.csv")]) == 130
    assert "only the first 128 answers" in capsys.readouterr().err
    assert (len(read_answers(tmp_path / "b.csv")), len(list(tmp_path.iterdir()))) == (128, 1)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_a_file_in_blocks_equals_the_whole(run, tmp_path, monkeypatch, encoding):
    notes = ['two\nlines, "quoted"', '5" pipe', "", "Köln"]
    rows = [
        [*row, notes[i % 3 + (i == 191)]] for i, row in enumerate(change("area", lambda i, x: "x" if i == 150 else x))
    ]
    text = (
        write_csv(tmp_path / "new.csv", [*HEADER, "note"], rows)
        .read_text(encoding="utf-8")
        .replace('"5"" pipe"', '5" pipe')
    )
    (path := tmp_path / "new.csv").write_text(f"Title\n{text}\nSource: us\n", encoding=encoding)
    trained = mh.load(run)
    whole = trained.predict(path, copy="note")
    assert (len(whole), whole[150]["error"][:8]) == (200, "line 203")
    monkeypatch.setattr(decoding, "BLOCK_CHARACTERS", 100)
    monkeypatch.setattr(decoding, "_MAX_QUOTED_LINES", 1)
    batches = list(trained.iter_answers(path, copy="note"))
    assert len(batches) > 10
    assert [answer for batch in batches for answer in batch] == [pytest.approx(answer, abs=1e-6) for answer in whole]


def test_rows_in_memory_equal_the_file(run):
    trained, columns = mh.load(run), dict(zip(HEADER, map(list, zip(*ROWS, strict=True)), strict=True))
    expected = trained.preprocess(run.parent / "a.csv")
    for source in columns, pa.table(columns), [row[1:3] for row in ROWS]:
        assert torch.equal(trained.preprocess(source), expected)
    assert torch.equal(trained.preprocess({"member": "Yes", "area": 30}), expected[:1])
    with pytest.raises(BadInput, match="exactly the values member, area"):
        trained.predict(ROWS)


@pytest.mark.e2e
def test_a_data_frame_equals_the_file(run):
    trained, columns = mh.load(run), dict(zip(HEADER, zip(*ROWS, strict=True), strict=True))
    expected = trained.preprocess(run.parent / "a.csv")
    frame = pytest.importorskip("pandas").DataFrame(columns | {"other": [1, "a"] * 100}, index=range(200, 0, -1))
    assert torch.equal(trained.preprocess(frame.astype({"member": "category"})), expected)


def test_a_table_without_a_header_must_have_the_columns_of_training(tmp_path):
    train(
        tmp_path / "run",
        data=write_csv(tmp_path / "a.csv", ROWS[0][1:], [row[1:] for row in ROWS]),
        target_column=3,
        **QUICK,
    )
    with pytest.raises(BadInput, match="it has 4 columns and no header"):
        mh.load(tmp_path / "run").predict(write_csv(tmp_path / "b.csv", ROWS[0], ROWS))


def test_a_classifiers_scores_are_the_runs(run, tmp_path, capsys):
    trained, path = mh.load(run), run.parent / "a.csv"
    last = json.loads((run / "summary.json").read_text())
    scores = trained.evaluate(path, test_rows=True)
    assert scores["accuracy"] == last["test_accuracy"]
    tested = [ROWS[k] for k in mh.data.load(path).test_places]
    own = write_csv(tmp_path / "test.csv", HEADER, tested)
    assert trained.evaluate(own) == scores
    assert main(["evaluate", str(run), str(path)]) == 0
    out, err = capsys.readouterr()
    assert ("true \\ answered" in out, "by always answering" in out, "--test-rows" in err) == (True, True, True)


@pytest.mark.e2e
def test_a_classifiers_scores_are_scikit_learns_of_its_answers(run):
    trained, path = mh.load(run), run.parent / "a.csv"
    scores = trained.evaluate(path)
    with mock.patch.dict(os.environ):  # it sets variables of OpenMP
        metrics = pytest.importorskip("sklearn.metrics")
    truth, answers = [row[-1] for row in ROWS], [answer["prediction"] for answer in trained.predict(path)]
    assert scores["accuracy"] == metrics.accuracy_score(truth, answers)
    assert scores["confusion"] == metrics.confusion_matrix(truth, answers).tolist()
    assert scores["macro_f1"] == pytest.approx(metrics.f1_score(truth, answers, average="macro"))


def test_an_unknown_class_is_a_wrong_answer_and_other_classes_are_rejected(run, tmp_path):
    trained = mh.load(run)
    scores = trained.evaluate(
        write_csv(tmp_path / "b.csv", HEADER, change("label", lambda i, x: "d" if i < 9 else x.upper()))
    )
    assert (scores["classes"], sum(scores["confusion"][3][:3])) == (list("abcd"), 9)
    with pytest.raises(BadInput, match="target is not that of the training data, which is one of a, b, c"):
        trained.evaluate(write_csv(tmp_path / "c.csv", HEADER, change("label", lambda i, _: i % 3)))


def test_a_test_file_is_scored_in_the_targets_unit(tmp_path, capsys):
    rows = [[row[1], row[2], 3000.5 * row[2] + 9 * i] for i, row in enumerate(ROWS)]
    data, test = (
        write_csv(tmp_path / f"{k}.csv", ["member", "area", "y"], x) for k, x in enumerate((rows[:150], rows[150:]))
    )
    command = ["train", "--data", str(data), "--test-data", str(test), "--out", str(run := tmp_path / "run")]
    assert main([*command, "--steps", "20", "--metrics", "mae", "--workers", "1"]) == 0
    trained = mh.load(run)
    scores, prices = trained.evaluate(test), np.array([row[2] for row in rows])
    errors = np.array([answer["prediction"] for answer in trained.predict(test)]) - prices[150:]
    assert (trained.description["train_samples"], scores["samples"]) == (150, 50)
    expected = [np.abs(errors).mean(), np.mean(errors**2) ** 0.5, 1 - np.mean(errors**2) / prices[150:].var()]
    assert [scores[name] for name in ("mae", "rmse", "r2")] == pytest.approx(expected, rel=1e-5)
    assert scores["baseline"]["mae"] == pytest.approx(np.abs(prices[150:] - prices[:150].mean()).mean())
    assert f"{scores['mae']:,.5g} in the target's unit" in capsys.readouterr().out
    mh.export(run, tmp_path / "model")
    further = mh.data.load(mh.Task(model=tmp_path / "model", data=data).data)
    assert further.test is not None
    assert "flatters" in further.differences[0]
    assert main(["train", "--resume", "--out", str(run), "--steps", "21"]) == 0
    write_csv(test, ["member", "area", "y"], rows[:50])
    assert main(["train", "--resume", "--out", str(run), "--steps", "22"]) == 2
    assert "its test set differs" in capsys.readouterr().err


@pytest.mark.wide
@pytest.mark.parametrize("kind", ["records", "characters"])
def test_a_language_models_scores_are_the_runs(tmp_path, kind):
    if kind == "records":
        model = publish(tmp_path / "source", "gpt2")
        data, test = (write_jsonl(tmp_path / f"{k}.jsonl", x) for k, x in enumerate((PAIRS[:30], PAIRS[30:])))
    else:
        model, data, test = "gpt(layers=1, width=16, heads=2)", tmp_path / "a.txt", tmp_path / "b.txt"
        data.write_text("abcd" * 100)
        test.write_text("dcb" * 100)
    last = train(tmp_path / "run", model=model, data=data, test_data=test, **QUICK | {"steps": 3}).history[-1]
    scores = mh.load(tmp_path / "run").evaluate(test)
    assert [scores["loss"], scores["accuracy"]] == pytest.approx([last["test_loss"], last["test_accuracy"]], rel=1e-5)
