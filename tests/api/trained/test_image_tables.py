"""A table with a column of image paths trains like the folder of those images, and its model reads either."""

import csv
import io
import json
import os
import shutil
from pathlib import Path

import pytest
import torch

import manyhands as mh
from manyhands.api.train import parsed_file
from manyhands.cli import main, options
from manyhands.cli.hosts.job import build_job
from manyhands.errors import BadInput
from manyhands.tasks.data.user_files import images
from tests.api.trained.files import publish, train, write_csv, write_photos

HEADER = ["file", "age", "patient", "label"]
ROWS = [
    [f"photos/{name}/{i}.png", 20 + 7 * i + 1.5 * k, f"p{i}", name]
    for k, name in enumerate(("blue", "green", "red"))
    for i in range(10)
]
QUICK = {"optimizer": "adam(lr=0.01)", "batch_size": 8, "model": "logistic"}
SMALL = "file('labels.csv', size=4)"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    """Work in a folder with ``photos`` by class, and with ``labels.csv``, which names them."""
    write_photos(tmp_path / "project" / "photos")
    monkeypatch.chdir(tmp_path / "project")
    write_table("labels.csv")
    return Path.cwd()


def write_table(name, spell=str, rows=ROWS):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    return write_csv(Path(name), HEADER, [[spell(file), *others] for file, *others in rows])


def load(spec, **task):
    return mh.data.load(mh.Task(data=spec, **task).data)


def list_samples(splits):
    return [part.rows(torch.arange(len(part))) for part in (splits.train, splits.test)]


def assert_same_samples(first, second):
    torch.testing.assert_close(list_samples(first), list_samples(second), rtol=0, atol=0)
    assert first.class_names == second.class_names


@pytest.mark.parametrize("model", ["cnn", "my_models:small"])
def test_a_table_has_the_samples_of_its_folder(model):
    splits = load("labels.csv", model=model)
    assert_same_samples(splits, load("photos", model=model))
    assert "not used, since the model sees only the images: age, patient" in splits.notes


def test_a_table_gets_the_model_and_the_recipe_of_its_folder():
    table, folder = (train(None, data=f"file({name!r}, size=4)", epochs=2) for name in ("labels.csv", "photos"))
    assert any("recipe for images" in note for note in table.notes)
    torch.testing.assert_close(dict(table.state), dict(folder.state), rtol=0, atol=0)


def test_paths_are_found_however_they_are_written(project, monkeypatch, subtests):
    expected = load("labels.csv")
    cases = {
        "backslashes.csv": lambda file: ".\\" + file.replace("/", "\\"),
        "absolute.csv": lambda file: project / file,
        "lists/relative.csv": lambda file: f"../{file}",
        "lists/from_above.csv": str,
        "from_below.csv": lambda file: file.removeprefix("photos/"),
        "moved.csv": lambda file: "C:\\Users\\me\\" + file.replace("/", "\\"),
    }
    specs = [str(project / write_table(name, spell)) for name, spell in cases.items()]
    write_table("../elsewhere/ids.csv", lambda file: file.removeprefix("photos/").removesuffix(".png"))
    specs.append(mh.Task(data="file('../elsewhere/ids.csv', image_column='file', image_folder='photos')").data)
    monkeypatch.chdir(project / "photos" / "red")
    for spec in specs:
        with subtests.test(spec):
            assert_same_samples(load(spec), expected)


def test_two_folders_with_the_same_names_are_not_guessed():
    shutil.copytree("photos", "masks")
    write_table("labels.csv", lambda file: file.removeprefix("photos/"))
    with pytest.raises(BadInput, match=r"masks, photos all have images.*image_folder='masks'"):
        load("labels.csv")


def test_a_missing_or_damaged_image_is_named_by_its_line(capfd):
    def reject():
        assert main(["train", "--data", "labels.csv", "--out", "run"]) == 2
        assert not Path("run").exists()
        return " ".join(capfd.readouterr().err.split())

    Path("photos/green/1.png").write_bytes(Path("photos/green/1.png").read_bytes()[:200])
    assert "line 13 has 'photos/green/1.png' in column file, which cannot be read" in reject()
    for name in "blue/3", "red/0":
        os.remove(f"photos/{name}.png")
    assert "line 5 has 'photos/blue/3.png' in column file, and there is no file" in (message := reject())
    assert "that of line 22 is missing too" in message
    shutil.rmtree("photos")
    assert "image_folder='FOLDER'" in (message := reject())
    assert "ignore=['file']" in message


def test_the_other_columns_are_the_inputs_unless_the_images_are_files_to_learn_from():
    write_table("web.csv", lambda file: f"https://example.org/{file}")
    write_table("icons.csv", lambda file: file.rpartition("/")[2])
    for spec in "file('labels.csv', ignore=['file'])", "web.csv", "icons.csv":
        assert "age" in [entry["name"] for entry in load(spec).description["inputs"]]


def test_one_of_several_columns_of_images_has_to_be_named():
    write_csv(Path("pairs.csv"), ["left", "right", "label"], [[row[0], row[0], row[-1]] for row in ROWS])
    with pytest.raises(BadInput, match=r"left, right all have paths of images.*image_column='left'"):
        load("pairs.csv")
    assert_same_samples(load("file('pairs.csv', image_column='right')"), load("labels.csv"))


def test_the_only_other_column_is_the_target_also_without_a_header():
    Path("plain.csv").write_text("".join(f"{row[0]},{row[-1]}\n" for row in ROWS))
    train("run", data="file('plain.csv', size=4)", epochs=1, **QUICK)
    assert_same_samples(load("plain.csv"), load("labels.csv"))
    assert [answer["1"] for answer in mh.load("run").predict("plain.csv")] == [row[0] for row in ROWS]


def test_images_with_one_name_are_still_split():
    for k, row in enumerate(ROWS):
        Path(f"cases/{k}").mkdir(parents=True)
        shutil.copy(row[0], f"cases/{k}/scan.png")
    write_table("cases.csv", rows=[[f"cases/{k}/scan.png", *row[1:]] for k, row in enumerate(ROWS)])
    splits = load("file('cases.csv', test_fraction=0.5)")
    assert 10 <= len(splits.test) <= 20


def test_groups_and_times_choose_the_test_images():
    tested = [ROWS[row][2] for row in load("labels.csv", split_by_group="patient").test_places]
    assert sorted(tested) == sorted([*set(tested)] * 3) != []
    latest = load("labels.csv", split_by_time="age").test_places
    assert sorted(ROWS[row][1] for row in latest) == sorted(row[1] for row in ROWS)[-6:]


@pytest.mark.parametrize(("data", "test_data"), [("a.csv", "b.csv"), ("a.csv", "held"), ("photos", "b.csv")])
def test_the_test_set_is_a_table_or_a_folder(data, test_data):
    Path("held").mkdir()
    shutil.copytree("photos/red", "held/red")
    write_table("a.csv")
    write_table("b.csv", rows=ROWS[20:])
    splits = load(data, test_data=test_data, target_column="label" if data == "a.csv" else None)
    (x, y), (test_x, test_y) = list_samples(splits)
    assert torch.equal(test_x, x[20:])
    assert torch.equal(test_y, y[20:])


def test_a_number_is_predicted_in_its_unit():
    result = train("run", data=SMALL, target_column="age", epochs=2, **QUICK)
    trained, tested = mh.load("run"), mh.data.load(result.task.data).test_places.tolist()
    answers = trained.predict("labels.csv")
    errors = torch.tensor([answers[row]["prediction"] - ROWS[row][1] for row in tested])
    rmse = result.history[-1]["test_loss"] ** 0.5 * result.baseline.unit
    assert float(errors.square().mean().sqrt()) == pytest.approx(rmse, rel=1e-4)
    assert trained.evaluate("labels.csv", test_rows=True)["rmse"] == pytest.approx(rmse, rel=1e-4)


def test_a_run_and_its_export_answer_a_table_a_folder_and_an_image(capfd):
    result = train("run", data="file('labels.csv', size=4, image_folder='.')", epochs=5, **QUICK)
    assert "image_folder" not in mh.export("run", "model")["data"]["options"]
    expected = [row[-1] for row in ROWS]
    write_csv(Path("renamed.csv"), ["photo"], [row[:1] for row in ROWS])
    for trained in map(mh.load, ("run", "model")):
        files = [row[0] for row in ROWS]
        for source in "labels.csv", "renamed.csv", "photos", {"file": files}, [{"file": file} for file in files]:
            assert [answer["prediction"] for answer in trained.predict(source)] == expected
        assert trained.predict("photos/red/1.png")[0]["prediction"] == "red"
        assert trained.evaluate("photos")["accuracy"] == trained.evaluate("labels.csv")["accuracy"] == 1
        assert trained.evaluate("labels.csv", test_rows=True)["loss"] == pytest.approx(
            result.history[-1]["test_loss"], rel=1e-4
        )
    assert_same_samples(load("labels.csv", model="model"), load(SMALL))
    os.remove("photos/blue/1.png")
    Path("photos/blue/2.png").write_text("no image")
    capfd.readouterr()
    assert main(["apply", "model", "labels.csv", "--copy", "patient"]) == 0
    answers = list(csv.DictReader(io.StringIO(capfd.readouterr().out)))
    assert [(x["file"], x["patient"]) for x in answers] == [(row[0], row[2]) for row in ROWS]
    assert [x["prediction"] for x in answers] == ["blue", "", "", *expected[3:]]
    assert [x["error"][:6] for x in answers[:4]] == ["", "line 3", "line 4", ""]


def test_a_folders_model_takes_no_path_for_a_header():
    train("run", data="file('photos', size=4)", epochs=1, **QUICK)
    Path("list.csv").write_text("".join(f"{row[0]}\n" for row in ROWS))
    with pytest.raises(BadInput, match="header=False"):
        mh.load("run").predict("list.csv")
    assert len(mh.load("run").predict("file('list.csv', header=False)")) == len(ROWS)


def test_a_run_resumes_until_an_image_changes():
    train("run", data=SMALL, steps=3, **QUICK)
    resumed, whole = train("run", data=SMALL, steps=6, resume=True, **QUICK), train(None, data=SMALL, steps=6, **QUICK)
    torch.testing.assert_close(dict(resumed.state), dict(whole.state), rtol=0, atol=0)
    shutil.copy("photos/red/0.png", "photos/red/1.png")
    with pytest.raises(BadInput, match="or one of whose images, has changed"):
        train("run", data=SMALL, steps=9, resume=True, **QUICK)


def test_a_run_on_the_other_columns_keeps_to_them():
    earlier = "file('labels.csv', version=4)"
    shutil.rmtree("photos")
    train("run", data=earlier, steps=3, **QUICK)
    resumed = train("run", data="labels.csv", steps=6, resume=True, **QUICK)
    torch.testing.assert_close(dict(resumed.state), dict(train(None, data=earlier, steps=6, **QUICK).state))
    assert len(mh.load("run").predict("labels.csv")) == mh.load("run").evaluate("labels.csv")["samples"] == len(ROWS)
    mh.export("run", "model")
    for spec in "labels.csv", "file('labels.csv', exported=False)":
        assert load(spec, model="model").inputs == load(earlier).inputs


def test_ranks_share_images_that_are_decoded_when_they_are_used(monkeypatch):
    expected = load("labels.csv")
    monkeypatch.setattr(images, "MAX_DECODED_B", 0)
    parsed_file._write_samples(file := io.BytesIO(), load("labels.csv"))
    file.seek(0)
    assert_same_samples(parsed_file._read_samples(file), expected)


@pytest.mark.slow
def test_a_published_model_reads_the_images_or_the_text(tmp_path):
    pytest.importorskip("transformers")
    vision, text = publish(tmp_path / "vit", "vit"), publish(tmp_path / "bert", "bert")
    assert_same_samples(load("labels.csv", model=vision), load("photos", model=vision))
    assert "text_column" in load("labels.csv", model=text).description


def list_sent(*words):
    words = ["train", "--hosts", "a,b", *words]
    return build_job(options.parse(words), words)[0].inputs.data


def test_hosts_get_the_images_that_the_tables_name():
    write_table("a.csv", rows=ROWS[:15])
    write_table("b.csv", rows=ROWS[20:25])
    sent = list_sent("--data", "a.csv", "--test-data", "b.csv")
    assert {name for files in sent.values() for name in files} == {
        *("a.csv", "b.csv"),
        *(row[0] for row in ROWS[:15] + ROWS[20:25]),
    }
    assert list(list_sent("--data", "file('a.csv', ignore=['file'])")) == ["a.csv"]
    Path("run").mkdir()
    Path("run/data.json").write_text(json.dumps({"kind": "table", "version": 4}))
    assert list(list_sent("--data", "a.csv", "--resume", "--out", "run")) == ["a.csv"]


@pytest.mark.parametrize("place", ["photos", "../outside"])
def test_a_host_finds_its_copies_of_absolute_paths(project, tmp_path, monkeypatch, place):
    expected, folder = load("labels.csv"), Path("photos").rename(place).resolve()
    write_table("labels.csv", lambda file: folder / file.removeprefix("photos/"))
    for name, source in (item for files in list_sent("--data", "labels.csv").values() for item in files.items()):
        (copy := tmp_path / "host" / name).parent.mkdir(parents=True, exist_ok=True)
        source.rename(copy)
    monkeypatch.chdir(tmp_path / "host")
    assert_same_samples(load("labels.csv"), expected)
