"""What ``--hosts`` decides before it connects: the hosts, their workers, the files to send, and the messages."""

import itertools
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from manyhands import cli
from manyhands.cli import options
from manyhands.cli.hosts.job import build_job
from manyhands.errors import BadInput
from manyhands.launch.hosts import checks, links, ssh
from manyhands.launch.hosts.spec import HostSpec, parse_hosts
from tests.launch.hosts.fake_ssh import FakeHosts, write_files


@pytest.fixture(autouse=True)
def fake(tmp_path, monkeypatch):
    return FakeHosts(tmp_path, monkeypatch)


def build(*words):
    words = [words[0], "--hosts", "a,b", *map(str, words[1:])]
    return build_job(options.parse(words), words)


def test_a_list_has_names_users_addresses_and_workers():
    hosts = parse_hosts("a, b.example:4,me@c,10.0.0.1:2,fd00::1,[fd00::2]:3,me@corp@[fe80::1%eth0]")
    assert [(host.name, host.workers) for host in hosts] == [
        *[("a", None), ("b.example", 4), ("me@c", None), ("10.0.0.1", 2)],
        *[("fd00::1", None), ("fd00::2", 3), ("me@corp@fe80::1%eth0", None)],
    ]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_host_file_has_comments_slots_and_settings(encoding):
    text = "# ours\r\na slots=4 max_slots=8 # big\r\n\r\nb\r\nc:2 python=~/env/bin/python folder='/my disk'\r\nb\r\n"
    Path("hosts").write_bytes(text.encode(encoding))
    assert parse_hosts("hosts") == (
        HostSpec("a", 4),
        HostSpec("b", 2),
        HostSpec("c", 2, "~/env/bin/python", "/my disk"),
    )


@pytest.mark.parametrize(
    ("words", "message"),
    [
        *[
            ([f"--hosts={text}"], "is not a host")
            for text in ("", "a,", "-oX=y", "-l@a", "a b", "a;b", "$(a)", "a:1:2")
        ],
        *[([f"--hosts=a:{count}"], "not a number of workers") for count in ("0", "", "x", "-1", "2222", "²")],
        (["--hosts", "a,a"], "write a:2"),
        (["--hosts", "./missing"], "cannot be read"),
        (["--hosts", "empty"], "names no host"),
        (["--hosts", "typo"], "typo, line 2: 'slot=2' is not a setting"),
        (["--hosts", "twice"], "given twice"),
        (["--hosts", "a:2,b:2", "--workers", "3"], "--workers asks for 3 workers, but --hosts for 4"),
        (["--hosts", "a,b", "--mesh", "data=1"], "--mesh asks for 1 workers, but --hosts for at least 2"),
        (["--hosts", "a", "--workers", "0"], "--workers 0"),
        (["--hosts", "a", "--send", "nothing"], "There is no nothing"),
        (["--hosts", "a", "--env", "A B=1"], "NAME=VALUE"),
        (["--hosts", "a", "--env", "NOT_SET_HERE"], "NAME=VALUE"),
        (["--hosts", "a", "--out", "."], "a folder of its own"),
        (["--send", "empty"], "--send without --hosts"),
        (["--any-network"], "--any-network without --hosts"),
        (["--hosts", "a", "--grace=-1"], "0 or more"),
    ],
)
def test_bad_input_is_rejected_before_ssh_is_called(fake, capsys, words, message):
    write_files({"empty": "# a\n", "typo": "a\nb slot=2\n", "twice": "a:2 slots=2\n"})
    assert cli.main(["train", *words]) == 2
    assert message in capsys.readouterr().err
    assert not list(fake.homes.iterdir())


def test_a_cluster_file_and_hosts_exclude_each_other():
    with pytest.raises(BadInput, match="--cluster with --hosts"):
        build("predict", "--cluster", "ethernet_10g")


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["search", "--batch-size", 4096], [16, 8]),
        (["search"], [4, 2]),  # a batch of 100
        (["train", "--batch-size", 4096], [1, 1]),
        (["train", "--batch-per-worker", 4], [1, 1]),
        (["train", "--workers", 48], [32, 16]),
        (["train", "--mesh", "data=3,tensor=1"], [2, 1]),
        (["train", "--shares", "2,1"], [1, 1]),
        (["train", "--config", "plan.toml"], [6, 3]),
        (["run", "train.py"], [1, 1]),
        (["check", "train.py"], [1, 1]),
    ],
)
def test_workers_follow_cores_batch_and_options(words, expected):
    write_files({"train.py": "", "plan.toml": "[plan]\nworkers = 9\n"})
    assert checks.spread_workers([None, None], [16, 8], build(*words)[1]) == expected


def test_a_script_brings_its_modules_and_the_files_among_its_arguments(monkeypatch):
    texts = {
        "jobs/train.py": "import json, helper, manyhands\nfrom nets import build\ndef late():\n    import shared",
        "jobs/helper.py": "",
        "nets/__init__.py": "import layers",
        "nets/by_name/wide.py": "",
        "layers.py": "",
        "../library/shared.py": "",
        "settings.yaml": "",
        "unused.py": "",
        "logs/old.txt": "",
    }
    write_files(texts)
    monkeypatch.syspath_prepend(Path("../library").resolve())
    job, _ = build("run", "jobs/train.py", "--settings=settings.yaml", "--log", "logs", "--hosts", "x")
    library = f"_outside{Path('../library').resolve()}"
    assert set(job.inputs.code) == {*list(texts)[:5], f"{library}/shared.py"}
    assert job.inputs.import_paths == [library]
    assert list(job.inputs.data) == ["settings.yaml"]
    assert job.arguments == ("jobs/train.py", "--settings=settings.yaml", "--log", "logs", "--hosts", "x")


def test_a_sent_folder_lacks_only_the_files_of_tools_and_what_a_warning_names(caplog):
    sent = ["data/v2/a.csv", "data/.metadata", "data/.hydra/config.yaml", "data/.env.public", "train.py"]
    unsent = ["data/.env", "data/.ssh/key", "data/.git/HEAD", "data/env/pyvenv.cfg", "out/old", "beside"]
    write_files(dict.fromkeys(sent + unsent, ""))
    for name, target in {"latest": "v2", "up": "..", "broken": "nothing", "results": "../out"}.items():
        Path("data", name).symlink_to(target)
    job, _ = build("run", "--send", "data", "--send", "data/.env.public", "--out", "out", "train.py")
    assert set(job.inputs.code) == {*sent, "data/latest/a.csv"}
    assert caplog.messages == [
        "hosts do not get data/.env, data/.ssh (it may hold credentials; to send it, name it with --send)",
        "hosts do not get data/broken (a broken link, or not a regular file)",
        "hosts do not get data/up (a link to a folder that holds it)",
    ]


def test_folders_that_all_link_to_each_other_are_sent_under_their_own_names(caplog, monkeypatch):
    monkeypatch.setattr("manyhands.cli.hosts.job.MAX_PATHS_PER_FOLDER", 2)
    write_files(files := {f"data/{number}/file": "" for number in range(12)})
    for first, second in itertools.permutations(range(12), 2):
        Path(f"data/{first}/to-{second}").symlink_to(f"../{second}")
    assert set(build("train", "--send", "data")[0].inputs.code) >= set(files)
    assert "more than 2 paths lead to that folder" in caplog.text


def test_factories_and_data_are_found_in_options_and_in_the_configuration():
    write_files({"nets.py": "", "losses.py": "", "../table.csv": "", "local/file": ""})
    write_files({"plan.toml": "[task]\nloss = 'losses:focal'\ndata = \"file('../table.csv', separator='/')\"\n"})
    job, _ = build("train", "--model", "nets:wide(n=2)", "--strategy", "local", "--config", "plan.toml")
    assert set(job.inputs.code) == {"nets.py", "losses.py", "plan.toml"}
    assert list(job.inputs.data) == ["../table.csv"]
    copy = f"_outside{Path('../table.csv').resolve()}"
    assert job.get_host_arguments(job.inputs.relocated)[-2:] == ["--data", f"file('{copy}', separator='/')"]


@pytest.mark.parametrize("file", ["config.json", "model.json"])
def test_an_exported_model_is_sent(file):
    write_files({f"exported/{file}": "{}"})
    assert list(build("train", "--model", "exported")[0].inputs.data) == ["exported"]


def test_the_fingerprints_beside_an_export_are_sent():
    write_files({"models/a/model.json": '{"fingerprints": "01.fingerprints"}', "models/01.fingerprints": ""})
    assert "models/01.fingerprints" in build("train", "--model", "models/a")[0].inputs.code


def test_a_resumed_run_finds_the_data_that_it_has_stored_with_a_hosts_path():
    stored = "file('/home/other/.manyhands/project-0123abcd/data/table.csv')"
    write_files({"data/table.csv": "", "run/plan.toml": f'[task]\ndata = "{stored}"\n[plan]\nworkers = 7\n'})
    job, request = build("train", "--resume", "--out", "run")
    assert job.arguments[-2:] == ("--data", "file('data/table.csv')")
    assert request.total is None
    assert checks.spread_workers([None, None], [16, 8], request) == [5, 2]


def test_the_arguments_that_messages_repeat_have_no_value_of_a_variable():
    job, _ = build("train", "--env", "A=one=1", "--env=B=two\n2", "--epochs=3")
    assert job.arguments == ("--env", "A", "--env=B", "--epochs=3")
    assert (job.variables["A"], job.variables["B"]) == ("one=1", "two\n2")


def test_a_trace_from_the_hosts_does_not_replace_a_file_here():
    Path("notes.json").write_text("[1]")
    with pytest.raises(BadInput, match="is no trace"):
        build("train", "--trace", "notes.json")


def test_outputs_in_the_current_folder_lie_in_each_working_folder():
    job, _ = build("train", f"--out={Path.cwd()}/runs/a", "--trace", "../trace.json")
    assert (job.out, job.outputs) == (Path("runs/a"), (Path("../trace.json").resolve(),))
    assert job.get_host_arguments({}) == ["--out=runs/a", "--trace", str(job.outputs[0])]
    assert build("calibrate")[0].outputs == (Path("cluster.toml"),)


@pytest.mark.parametrize(
    ("output", "fix"),
    [
        ("Host key verification failed.", "Run `ssh me@a` once"),
        ("@ REMOTE HOST IDENTIFICATION HAS CHANGED! @\nHost key verification failed.", "`ssh-keygen -R a`"),
        ("me@a: Permission denied (publickey,password).", "`ssh-copy-id me@a`"),
        ("ssh: Could not resolve hostname a: Name or service not known", "~/.ssh/config"),
        ("ssh: connect to host a port 22: Connection refused", "Start sshd"),
        ("ssh: connect to host a port 22: No route to host", "no route"),
        ("ssh: connect to host a port 22: Connection timed out", "firewall"),
        ("This account is currently not available.", "`ssh me@a sh -c true`"),
    ],
)
def test_each_failure_of_ssh_names_its_fix(output, fix):
    explanation = ssh.explain_failure("me@a", output + "\n")
    assert fix in explanation
    assert output.splitlines()[-1].rstrip(".") in explanation


def make_host(name, **facts):
    facts = {"torch": "2.6.0", "python": "3.11.7", "source": "", "executable": "python", **facts}
    return SimpleNamespace(name=name, facts=SimpleNamespace(**facts))


def test_only_software_that_cannot_work_together_is_rejected():
    first = make_host("a")
    assert checks.compare_software(make_host("b", torch="2.6.1+cu124", python="3.11.9"), first) == []
    assert len(checks.compare_software(make_host("b", python="3.12.0", source="other"), first)) == 2
    with pytest.raises(BadInput, match=r'host b: it has torch 2.7.0, but a has 2.6.0.*"torch==2.6.\*"'):
        checks.compare_software(make_host("b", torch="2.7.0"), first)
    with pytest.raises(BadInput, match=r"host b: it has manyhands 0\.0\.1 in python"):
        checks.check_own_version(make_host("b", manyhands="0.0.1"))


def test_all_hosts_get_addresses_of_one_family():
    candidates = {"a": ["10.0.0.1", "fd00::1"], "b": ["172.17.0.1", "fd00::2"]}
    probes = {("b", "a", "10.0.0.1"): 0.1, ("b", "a", "fd00::1"): 0.1, ("a", "b", "172.17.0.1"): "other machine"}
    assert links._find_common_addresses(candidates, probes) == {}
    probes["a", "b", "fd00::2"] = 0.1
    assert links._find_common_addresses(candidates, probes) == {"a": "fd00::1", "b": "fd00::2"}


def test_the_supervisor_and_the_agent_do_not_import_torch():
    modules = "cli.hosts.launch cli.hosts.doctor launch.hosts.remote.agent scripts.run.source"
    modules += " _internal.reports.terminal"
    code = (
        "".join(f"import manyhands.{name}\n" for name in modules.split())
        + "import sys; sys.exit('torch' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
