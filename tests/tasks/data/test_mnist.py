"""MNIST comes from the first place that has it, and never damaged."""

import gzip
import hashlib
import io
import urllib.request
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from manyhands.errors import BadInput, DamagedFile
from manyhands.tasks.data import files as download
from manyhands.tasks.data import load
from manyhands.tasks.data.built_in import fashion_mnist
from manyhands.tasks.data.built_in import mnist as module
from manyhands.tasks.data.dataset import Arrays
from manyhands.tasks.data.files import IdxFile
from tests.tasks.data.conftest import Unreachable
from tests.tasks.data.mnist_files import REAL, needs_mnist, small, small_mnist, write

pytestmark = pytest.mark.usefixtures("network")


@pytest.fixture
def stand_ins(monkeypatch: pytest.MonkeyPatch) -> dict[IdxFile, bytes]:
    """MNIST with small files in place of the real ones."""
    files = small_mnist()
    monkeypatch.setattr(module, "FILES", tuple(files))
    return files


@pytest.mark.wide
@needs_mnist
def test_the_real_files_give_60_000_and_10_000_scaled_images(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("MANYHANDS_DATA", str(REAL))
    splits = load("mnist")
    assert isinstance(splits.train, Arrays)
    x, y = splits.train.inputs, splits.train.target
    assert (x.shape, x.dtype, x.is_contiguous()) == ((60000, 1, 28, 28), torch.float32, True)
    assert (y.shape, y.dtype) == ((60000,), torch.int64)
    assert (float(x.min()), float(x.max())) == (0.0, 1.0)
    assert y[:10].tolist() == [5, 0, 4, 1, 9, 2, 1, 3, 1, 4]
    assert float(x.mean()) == pytest.approx(module.PIXEL_MEAN, abs=5e-5)
    assert float(x.std()) == pytest.approx(module.PIXEL_STD, abs=5e-5)
    assert (len(splits.train), len(splits.test or ()), splits.inputs, splits.classes) == (60000, 10000, (1, 28, 28), 10)
    assert str(REAL) in splits.source


@needs_mnist
def test_the_pinned_sums_are_those_of_the_files_with_the_published_md5():
    assert REAL is not None
    images = gzip.decompress((REAL / "mnist" / "train-images-idx3-ubyte.gz").read_bytes())
    assert hashlib.md5(images, usedforsecurity=False).hexdigest() == "6bbc9ace898e44ae57da46a324031adb"
    assert hashlib.sha256(images).hexdigest() == module.FILES[0].sha256
    assert len(images) == module.FILES[0].content_B


@needs_mnist
def test_auto_loads_mnist_when_available():
    assert load("auto(limit=100)", folder=REAL).name == "mnist"


def test_auto_falls_back_to_digits_and_reports_it(network: Unreachable):
    splits = load("auto")
    assert splits.name == "digits"
    assert "because MNIST was not found" in splits.source
    assert not network.asked, "auto never downloads"


@pytest.mark.parametrize("packed", [True, False])
@pytest.mark.parametrize("place", ["folder", "folder/mnist", "stated", "stated/mnist", "home/.cache/manyhands/mnist"])
def test_each_place_is_searched_for_plain_and_packed_files(
    stand_ins: dict[IdxFile, bytes], place: str, packed: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    (tmp_path / "folder").mkdir()
    monkeypatch.setenv("MANYHANDS_DATA", str(tmp_path / "stated"))
    write(tmp_path / place, stand_ins, packed=packed)
    splits = load("mnist", folder=tmp_path / "folder")
    assert (len(splits.train), len(splits.test or ())) == (30, 10)
    assert splits.source.endswith(str(tmp_path / place))


#: How people have the files: where they lie, and what becomes of a name such as train-images-idx3-ubyte.
COPIES: dict[str, tuple[str, Callable[[str], str]]] = {
    "torchvision": ("MNIST/raw", str),
    "torchvision's own folder": ("raw", str),
    "capitals": ("Mnist", str.upper),
    "Kaggle": ("", lambda name: name.replace("-idx", ".idx")),
    "Kaggle, unpacked": ("", lambda name: f"{name}/{name}"),
}


@pytest.mark.parametrize("copy", COPIES)
def test_common_file_names_and_layouts_are_found(stand_ins: dict[IdxFile, bytes], copy: str, tmp_path: Path):
    folder, renamed = COPIES[copy]
    for packed in (False, True):
        if packed and "unpacked" in copy:
            continue
        place = tmp_path / str(packed) / folder
        for file, content in stand_ins.items():
            path = place / (renamed(file.name) + (".gz" if packed else ""))
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(gzip.compress(content) if packed else content)
        splits = load("mnist", folder=tmp_path / str(packed))
        assert (len(splits.train), len(splits.test or ())) == (30, 10)
        assert splits.source.endswith(str(place))


@pytest.fixture
def fashion(stand_ins: dict[IdxFile, bytes], monkeypatch: pytest.MonkeyPatch) -> dict[IdxFile, bytes]:
    """Small files of Fashion-MNIST's form and labels."""
    made = {}
    labels = [9, 0, 0, *(c for c in range(10) for _ in range(3 - (9, 0, 0, 3, 0, 5).count(c))), 3, 0, 5]
    for file, content in stand_ins.items():
        own = IdxFile(file.name, file.shape, "")
        made[own] = own.header + bytes(labels) if file.shape == (30,) else content
    monkeypatch.setattr(fashion_mnist, "FILES", tuple(made))
    return made


def test_fashion_mnist_is_distinguished_from_mnist_and_loads(fashion: dict[IdxFile, bytes], tmp_path: Path):
    write(tmp_path / "FashionMNIST/raw", fashion)
    with pytest.raises(BadInput, match="holds Fashion-MNIST") as e:
        load("mnist", folder=tmp_path / "FashionMNIST/raw")
    assert not isinstance(e.value, DamagedFile)
    assert "--data fashion_mnist" in str(e.value)
    splits = load("fashion_mnist(limit=20)", folder=tmp_path)
    assert (splits.inputs, splits.classes, len(splits.train), len(splits.test or ())) == ((1, 28, 28), 10, 20, 10)
    assert splits.train[0][1] == 9


def test_mnist_files_are_not_accepted_as_fashion_mnist(
    stand_ins: dict[IdxFile, bytes], fashion: dict[IdxFile, bytes], tmp_path: Path
):
    write(tmp_path, stand_ins)
    with pytest.raises(BadInput, match="Fashion-MNIST was not found"):
        load("fashion_mnist", folder=tmp_path)


def test_the_folder_given_comes_before_the_environment(
    stand_ins: dict[IdxFile, bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv("MANYHANDS_DATA", str(tmp_path / "stated"))
    for place in ("folder", "stated"):
        write(tmp_path / place, stand_ins)
    assert str(tmp_path / "folder") in load("mnist", folder=tmp_path / "folder").source
    assert str(tmp_path / "stated") in load("mnist").source


def test_limit_keeps_the_first_training_samples(stand_ins: dict[IdxFile, bytes], tmp_path: Path):
    write(tmp_path, stand_ins)
    whole, few = load("mnist", folder=tmp_path), load("mnist(limit=7)", folder=tmp_path)
    assert isinstance(whole.train, Arrays)
    assert isinstance(few.train, Arrays)
    assert torch.equal(few.train.inputs, whole.train.inputs[:7])
    assert (len(few.train), len(few.test or ())) == (7, 10)


def test_test_every_keeps_every_kth_test_image(stand_ins: dict[IdxFile, bytes], tmp_path: Path):
    write(tmp_path, stand_ins)
    whole, part = (load(spec, folder=tmp_path) for spec in ("mnist", "mnist(test_every=2)"))
    assert torch.equal(part.test.inputs, whole.test.inputs[::2])
    assert torch.equal(part.test.target, whole.test.target[::2])
    assert len(part.train) == len(whole.train)
    with pytest.raises(BadInput, match="test_every"):
        load("mnist(test_every=0)", folder=tmp_path)


def test_normalize_subtracts_the_mean_and_divides_by_the_deviation(stand_ins: dict[IdxFile, bytes], tmp_path: Path):
    write(tmp_path, stand_ins)
    plain, scaled = load("mnist", folder=tmp_path), load("mnist(normalize=True)", folder=tmp_path)
    torch.testing.assert_close(scaled.train[3][0], (plain.train[3][0] - 0.1307) / 0.3081)


def flip(content: bytes) -> bytes:
    return content[:400] + bytes([content[400] ^ 1]) + content[401:]


DAMAGES: dict[str, Callable[[bytes], bytes]] = {
    "packed, cut short": lambda c: gzip.compress(c)[:-200],
    "packed, a byte flipped": lambda c: flip(gzip.compress(c)),
    "content, a byte flipped": lambda c: gzip.compress(flip(c)),
    "plain, a byte flipped": flip,
    "plain, cut short": lambda c: c[:-1],
    "plain, too long": lambda c: c + b"\0",
    "wrong magic": lambda c: b"\x00\x00\x08\x01" + c[4:],
    "another file": lambda c: b"<html>moved</html>",
    "empty": lambda c: b"",
    "gzip bomb": lambda c: gzip.compress(c + bytes(10**7)),
    "endless": lambda c: c + bytes(10**6),
}


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("name", ["mnist", "auto"])
def test_damaged_file_error_has_both_checksums_and_a_fix(
    stand_ins: dict[IdxFile, bytes], tmp_path: Path, damage: str, name: str
):
    write(tmp_path, stand_ins)
    file, content = next(iter(stand_ins.items()))
    path = tmp_path / f"{file.name}.gz"
    path.write_bytes(DAMAGES[damage](content))
    with pytest.raises(DamagedFile) as e:
        load(name, folder=tmp_path)
    said = str(e.value)
    assert str(path) in said
    assert f"expected {file.sha256}" in said
    assert "found " in said
    assert "Delete the file" in said


def test_gzip_bomb_is_unpacked_to_one_byte_past_the_limit(monkeypatch: pytest.MonkeyPatch):
    file, content = small("x", (50,), 0)
    produced: list[int] = []
    real = zlib.decompressobj

    class Watched:
        def __init__(self, **kwargs: Any) -> None:
            self.inner = real(**kwargs)

        def decompress(self, data: bytes, most: int) -> bytes:
            out = self.inner.decompress(data, most)
            produced.append(len(out))
            return out

    monkeypatch.setattr(zlib, "decompressobj", Watched)
    with pytest.raises(DamagedFile, match="has more than the expected"):
        file.decode(gzip.compress(content + bytes(10**6)), "x")
    assert produced == [file.content_B + 1]


def test_offline_download_is_not_retried_and_the_error_gives_advice(network: Unreachable):
    with pytest.raises(BadInput) as e:
        load("mnist")
    assert len(network.asked) == len(set(network.asked)) > 0
    for part in ("no network in tests", "train-images-idx3-ubyte.gz", "MANYHANDS_DATA", "--data-dir", "--data digits"):
        assert part in str(e.value)
    assert len(network.asked) == len(module.MIRRORS), "one try a mirror, not one a file"


def test_a_folder_that_does_not_exist_is_rejected(tmp_path: Path):
    with pytest.raises(BadInput, match="does not exist"):
        load("mnist", folder=tmp_path / "nowhere")


class Mirror:
    """Answers with the files, or with what ``spoil`` makes of them."""

    def __init__(self, files: dict[IdxFile, bytes], spoil: Callable[[bytes], bytes] = lambda raw: raw) -> None:
        self.files = {f"{f.name}.gz": gzip.compress(c) for f, c in files.items()}
        self.spoil = spoil

    def __call__(self, url: str, timeout_s: float) -> io.BytesIO:
        return io.BytesIO(self.spoil(self.files[url.rsplit("/", 1)[1]]))


def test_a_download_is_kept_and_used_again(
    stand_ins: dict[IdxFile, bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, network: Unreachable
):
    monkeypatch.setattr(download, "_open_url", Mirror(stand_ins))
    assert len(load("mnist").train) == 30
    kept = sorted(p.name for p in (tmp_path / "home/.cache/manyhands/mnist").iterdir())
    assert kept == sorted(f"{f.name}.gz" for f in stand_ins)
    monkeypatch.setattr(download, "_open_url", network)
    assert len(load("mnist").train) == 30
    assert not network.asked


@pytest.mark.parametrize("spoil", [flip, lambda raw: raw[:-50], lambda raw: b"<html>", lambda raw: raw + bytes(10**6)])
def test_a_damaged_download_leaves_nothing_behind(
    stand_ins: dict[IdxFile, bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, spoil: Callable[[bytes], bytes]
):
    monkeypatch.setattr(download, "_open_url", Mirror(stand_ins, spoil))
    with pytest.raises(BadInput, match="could not be downloaded"):
        load("mnist")
    assert not [p for p in (tmp_path / "home").rglob("*") if p.is_file()]


def test_only_https_is_fetched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.undo()  # the real opener: it refuses before any connection
    with pytest.raises(OSError, match="is not HTTPS"):
        download.fetch("http://localhost/x", tmp_path / "x", cap_B=1, check=len)
    redirect = download._HttpsOnlyRedirectHandler().redirect_request
    with pytest.raises(OSError, match="redirects to http://b/x, which is not HTTPS"):
        redirect(urllib.request.Request("https://a/x"), io.BytesIO(), 302, "Found", {}, "http://b/x")


@pytest.mark.parametrize("normalize", [False, True])
def test_batch_conversion_equals_full_conversion(stand_ins: dict[IdxFile, bytes], normalize: bool, tmp_path: Path):
    write(tmp_path, stand_ins)
    train = load(f"mnist(normalize={normalize})", folder=tmp_path).train
    assert isinstance(train, Arrays)
    chosen = torch.tensor([7, 0, 7])
    inputs, target = train.rows(chosen)
    assert inputs.dtype is torch.float32
    assert torch.equal(inputs, train.inputs[chosen])
    assert torch.equal(target, train.target[chosen])
    assert torch.equal(train[-1][0], train.inputs[-1])
    assert train.rows(chosen[:0])[0].shape == (0, 1, 28, 28)
    with pytest.raises(IndexError):
        train[len(train)]
