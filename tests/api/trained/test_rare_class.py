"""The recall of a rare class stands beside the accuracy of a training on a file."""

import pytest

import manyhands as mh
from manyhands.cli.documents.run_summary import build_train_document
from tests.api.trained.files import train, write_csv

QUICK = {"model": "logistic", "optimizer": "adam(lr=0.1)", "batch_size": 20, "epochs": 5}


def write_cases(folder, period):
    """Write a table in which each ``period``-th row is a fraud, and two of three frauds have a high amount."""
    rows = [
        (i / 1000 + 5 * (i % period == 0 and i % 3 > 0), "fraud" if i % period == 0 else "fine") for i in range(400)
    ]
    return write_csv(folder / "cases.csv", ["amount", "label"], rows)


@pytest.mark.parametrize("workers", [1, 3])
def test_the_recall_is_that_of_the_confusions(tmp_path, workers):
    path = write_cases(tmp_path, 8)
    result = train(tmp_path / "run", {"workers": workers}, data=path, keep_best="rare_recall", **QUICK)
    missed, found = mh.load(tmp_path / "run").evaluate(path, test_rows=True)["confusion"][1]
    assert min(missed, found) > 0
    assert result.summary.metrics == {"rare_recall": found / (missed + found)}
    assert (result.rare_class.name, result.rare_class.test_samples) == ("fraud", missed + found)
    rows = build_train_document(result.task, result).blocks[0].blocks[0].pairs
    recall = f"{found / (missed + found):.2%} of the rare class fraud ({found} of {missed + found} found)"
    assert [rows[0][0], rows[1]] == ["test accuracy", ("test recall", recall)]


def test_balanced_classes_have_none(tmp_path):
    result = train(None, data=write_cases(tmp_path, 2), **QUICK)
    assert (result.rare_class, result.summary.metrics) == (None, {})
