"""A script finds what ``--send`` names above the current folder."""

import sys
from pathlib import Path

import pytest

from manyhands._internal.host_paths import get_host_path, get_local_path, get_working_folder, link_sent_paths


@pytest.mark.skipif(sys.platform == "win32", reason="hosts are not Windows")
@pytest.mark.parametrize(("sent", "file"), [("../data", "../data/a"), ("../../x/y/a", "../../x/y/a"), ("..", "../a")])
def test_a_relative_path_leads_to_its_copy_inside_the_projects_own_folder(tmp_path, monkeypatch, sent, file):
    (tmp_path / "laptop/code/project").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "laptop/code/project")
    links, original = {sent: get_host_path(sent)}, Path(file).resolve()
    folder = tmp_path / "host" / get_working_folder(links)
    (copy := folder / get_host_path(file)).parent.mkdir(parents=True)
    copy.write_text("1,2")
    monkeypatch.chdir(folder)
    for _ in range(2):
        link_sent_paths(links)
    assert Path(file).read_text() == "1,2"
    assert len(list((tmp_path / "host").glob("*/*"))) == 1
    assert get_local_path(str(copy)) == str(original)
