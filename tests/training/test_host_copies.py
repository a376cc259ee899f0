"""The protocol that copies checkpoints between hosts: whatever fails, no host is left with a damaged or wrong one."""

import contextlib
import errno
import itertools
import os
import shutil
import tempfile
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from manyhands.errors import DamagedFile, ManyhandsError
from manyhands.parallel.interfaces import Block
from manyhands.training.checkpoints import byte_stream, checkpoint, copies, newest
from manyhands.training.checkpoints.host_folders import observe_folders
from manyhands.training.checkpoints.parts import PartWriter
from tests.training.fake_hosts import fill_disks, flip_bit, list_steps, read_tree, run_on_hosts

#: Two attempts of one run, oldest checkpoint first. The second resumed from step 2, and abandoned steps 3 and 9.
FIRST, SECOND = {"times_ms": [10], "steps": [0]}, {"times_ms": [10, 11], "steps": [0, 2]}
HISTORY = [(FIRST, 2), (FIRST, 3), (FIRST, 9), (SECOND, 3), (SECOND, 4)]
DAMAGES = [None, None, checkpoint.MODEL_FILE, checkpoint.STRUCTURE_FILE, checkpoint.MANIFEST_FILE]


def encode(step, value, attempt=FIRST):
    model, state = {"w": torch.full((50,), float(value))}, {"lineage": {"run": "run", **attempt}}
    return checkpoint.encode_contents(step, model=model, state=state, ema=None, holes=False)


def save_on_hosts(root, names, step, *, keep=1):
    """Save a checkpoint as a run does, and return the errors that each rank has learned of."""

    def job(comm, host):
        with observe_folders(comm, root / host) as folders:
            written = copies.write_on_one_host(folders, encode(step, step) if comm.rank == 0 else None)
            return written.errors if written.writer is None else copies.copy_to_other_hosts(folders, written, keep=keep)

    return run_on_hosts(names, job)


def fetch_on_hosts(root, names):
    """Return the value in the checkpoint that each rank gets."""

    def job(comm, host):
        with observe_folders(comm, root / host) as folders, contextlib.ExitStack() as spares:
            fetched = newest.fetch_newest(folders, (), spares)
            value = fetched and int(checkpoint.load(fetched.path).model["w"][0])
            comm.barrier()
            return value

    return run_on_hosts(names, job)


@given(
    held=st.lists(st.dictionaries(st.integers(0, 4), st.sampled_from(DAMAGES), max_size=3), min_size=3, max_size=3),
    names=st.sampled_from(["abc", "cabb"]),
    full=st.sets(st.sampled_from("abc"), max_size=2),
)
def test_all_ranks_get_the_newest_good_checkpoint_that_any_host_has(held, names, full):
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda _: None)
        root, good = Path(folder), []
        for host, own in zip("abc", held, strict=True):
            for index in {HISTORY[index][1]: index for index in own}.values():  # one for each step
                attempt, step = HISTORY[index]
                path = checkpoint.write(root / host / "checkpoints", encode(step, index, attempt))
                good += [index] if own[index] is None else []
                if own[index] is not None:
                    flip_bit(path / own[index])
        fill_disks(patch, lambda path: any(path.is_relative_to(root / host) for host in full))
        values = fetch_on_hosts(root, names)
        if not good and any(held):
            assert all(isinstance(error, DamagedFile) and "on every host" in str(error) for error in values)
            return
        assert values == [max(good, default=None)] * len(names)
        for host in set("abc") - full if good else ():  # and alone, each would now resume from the same
            assert checkpoint.load_newest(root / host / "checkpoints").model["w"][0] == max(good)


class Killed(BaseException):
    pass


def break_operation(patch, number, error, on_break):
    """Make the ``number``-th operation on disk, and no other, raise ``error``; return the list of all that began."""
    begun = []

    def wrap(function):
        def call(*args, **kwargs):
            begun.append(function)
            if len(begun) - 1 == number:
                on_break()
                raise error
            return function(*args, **kwargs)

        return call

    patch.setattr(os, "fsync", wrap(lambda _: None))
    patch.setattr(Path, "rename", wrap(Path.rename))
    return begun


@pytest.mark.parametrize("error", [OSError(errno.EIO, "Input/output error"), Killed()], ids=["error", "kill"])
def test_a_failure_at_any_point_leaves_each_host_its_old_or_its_new_checkpoint(tmp_path, error):
    save_on_hosts(tmp_path / "start", "ab", 1)
    for number in itertools.count():
        root, frozen = shutil.copytree(tmp_path / "start", tmp_path / str(number)), tmp_path / f"frozen-{number}"

        def freeze(root=root, frozen=frozen):  # the disks as a kill leaves them, without any clean-up
            with contextlib.suppress(shutil.Error):  # the other host has renamed a folder meanwhile
                shutil.copytree(root, frozen)

        with pytest.MonkeyPatch.context() as patch, contextlib.suppress(ManyhandsError):
            begun, errors = break_operation(patch, number, error, freeze), None
            errors = save_on_hosts(root, "ab", 2)
        if len(begun) <= number:
            break
        steps = [list_steps(root / host) for host in "ab"]
        assert all(own in ([1], [1, 2], [2]) for own in steps)
        if isinstance(error, OSError):
            assert errors[0] == errors[1]
            assert len(errors[0]) <= 1
            assert all(2 in own for rank, own in enumerate(steps) if rank not in errors[0])
        else:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(os, "fsync", lambda _: None)
                assert fetch_on_hosts(frozen, "ab") in ([1, 1], [2, 2])
    assert number >= 14  # four files, two folders and a rename on each host
    assert [list_steps(root / host) for host in "ab"] == [[2], [2]]


def test_a_copy_that_is_damaged_on_its_way_is_not_published(tmp_path, monkeypatch):
    save_on_hosts(tmp_path, "ab", 1)
    join_blocks = byte_stream._join_blocks
    monkeypatch.setattr(byte_stream, "_join_blocks", lambda *args: (x[:-1] + b"?" for x in join_blocks(*args)))
    errors, _ = save_on_hosts(tmp_path, "ab", 2)
    assert "does not match the SHA-256" in errors[1]
    assert [list_steps(tmp_path / host) for host in "ab"] == [[2], [1]]


def test_no_message_is_larger_than_a_chunk_and_waiting_ranks_hear_of_each(monkeypatch):
    monkeypatch.setattr(byte_stream, "MAX_CHUNK_B", 1000)
    values = [torch.arange(20_000.0) * rank for rank in range(3)]

    def job(comm, _):
        sizes_B, send = [], comm.send
        comm.send = lambda x, *args: sizes_B.append(x.nbytes) or send(x, *args)
        gathered = byte_stream.gather_in_chunks(comm, values[comm.rank])
        return gathered, sizes_B, comm.counters.tallies["consensus"]["broadcast"].calls

    (gathered, _, heard), (_, second_B, heard_second), (_, third_B, heard_third) = run_on_hosts("abc", job)
    torch.testing.assert_close(gathered, values, rtol=0, atol=0)
    assert max(second_B + third_B) == 1000
    assert heard == heard_second == heard_third == len(second_B + third_B) + 2


def test_only_the_new_end_of_a_log_is_sent(tmp_path):
    def copy(comm, host):
        with observe_folders(comm, tmp_path / host) as folders:
            before_B = comm.counters.tallies["consensus"]["send"].sent_B
            assert copies.copy_files(folders, ["log", "empty", "absent"], source=0) == {}
            return comm.counters.tallies["consensus"]["send"].sent_B - before_B

    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "empty").touch()
    for text, sent_B in [("one\n", 4), ("one\ntwo\n", 4), ("one\ntwo\n", 0), ("one\n", 4), ("ONE\nthree\n", 10)]:
        (tmp_path / "a" / "log").write_text(text)
        assert run_on_hosts("ab", copy)[0] == sent_B
        assert read_tree(tmp_path / "b") == {"log": text.encode(), "empty": b""}


def test_another_host_assembles_the_parts_if_the_first_has_no_room(tmp_path, monkeypatch):
    fill_disks(monkeypatch, lambda path: path.is_relative_to(tmp_path / "a"))
    whole = torch.arange(16.0).view(2, 8)

    def job(comm, host):
        block, parts = Block.from_ranges(whole, 1, [(2 * comm.rank, 2 * comm.rank + 2)]), PartWriter(comm)
        model = parts.add_state_dict({"w": block.take(whole)}, {"w": block}, {"w": "w", "tied": "w"})
        contents = model and checkpoint.encode_contents(1, model=model, state={"x": whole.T}, ema=None, holes=True)
        with observe_folders(comm, tmp_path / host) as folders:
            return copies.copy_to_other_hosts(folders, copies.write_on_one_host(folders, contents, parts), keep=1)

    assert run_on_hosts("abbc", job) == [{0: "No space left on device"}] * 4
    assert read_tree(tmp_path / "b") == read_tree(tmp_path / "c")
    loaded = checkpoint.load_newest(tmp_path / "c" / "checkpoints")
    assert torch.equal(loaded.model["tied"], whole)
    assert torch.equal(loaded.state["x"], whole.T)


def test_one_checkpoint_that_is_named_directly_is_read_without_writing_to_other_hosts(tmp_path):
    path = checkpoint.write(tmp_path / "run" / "checkpoints", encode(3, 7))
    (tmp_path / "b").symlink_to(path)
    assert fetch_on_hosts(tmp_path, "aab") == [7, 7, 7]
    assert not (tmp_path / "a").exists()
