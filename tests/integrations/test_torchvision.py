"""Batches of torchvision's data sets, and the generator after them, are plain torch's bit for bit."""

import contextlib
import warnings
from unittest import mock

import numpy as np
import pytest
import torch
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st
from torch.utils.data import DataLoader, Subset, default_collate

import manyhands as mh
from tests.engine.tape.programs import needs_library

pytestmark = [needs_library, pytest.mark.e2e("torchvision")]

SAMPLES, HEIGHT, WIDTH = 21, 9, 12
sizes = st.integers(5, 8) | st.tuples(st.integers(5, 9), st.integers(5, 9))
paddings = st.integers(0, 3) | st.lists(st.integers(0, 3), min_size=1, max_size=4).filter(lambda x: len(x) != 3)
fills = {"fill": st.sampled_from([0, 7]), "padding_mode": st.sampled_from(["constant", "edge", "reflect", "symmetric"])}


def part(name, **options):
    return st.tuples(st.just(name), st.fixed_dictionaries(options))


flips = st.one_of(part(f"Random{x}Flip", p=st.sampled_from([0, 0.3, 0.5, 1])) for x in ("Horizontal", "Vertical"))
geometric = flips | part("Pad", padding=paddings, **fills) | part("RandomCrop", size=sizes, padding=paddings, **fills)
by_pil = (
    part("Resize", size=sizes)
    | part("CenterCrop", size=sizes)
    | part("Grayscale", num_output_channels=st.sampled_from([1, 3]))
)
conversions = st.sampled_from(["ToTensor", "PILToTensor", "ToImage"])
normalizations = part("Normalize", mean=st.just([0.13]), std=st.just([0.31]), inplace=st.booleans())


@pytest.fixture(scope="module")
def vision():
    with warnings.catch_warnings(action="ignore"):
        pytest.importorskip("torchvision.transforms.v2")
    return pytest.importorskip("torchvision")


@pytest.fixture
def batches(vision):
    from manyhands.integrations import torchvision_batches

    with mock.patch.dict(torchvision_batches._verdicts, clear=True):
        yield torchvision_batches


def make_dataset(vision, kind, transform):
    """Return one of torchvision's data sets, with random images in the place of its files."""
    dataset, random = object.__new__(getattr(vision.datasets, kind)), np.random.default_rng(0)
    shape = {"CIFAR100": (HEIGHT, WIDTH, 3), "SVHN": (3, HEIGHT, WIDTH)}.get(kind, (HEIGHT, WIDTH))
    data, labels = random.integers(256, size=(SAMPLES, *shape), dtype=np.uint8), random.integers(10, size=SAMPLES)
    if kind == "FashionMNIST":
        data, labels = torch.from_numpy(data), torch.from_numpy(labels)
    labels = labels.tolist() if kind in ("CIFAR100", "USPS") else labels
    vars(dataset).update(data=data, targets=labels, labels=labels, transform=transform, target_transform=None)
    return dataset


def compose(vision, is_v2, before, conversion, after):
    module = vision.transforms.v2 if is_v2 else vision.transforms
    conversion = "PILToTensor" if conversion == "ToImage" and not is_v2 else conversion
    scaling = (
        ("ToDtype", {"dtype": torch.float32, "scale": True})
        if is_v2
        else ("ConvertImageDtype", {"dtype": torch.float32})
    )
    parts = [*before, (conversion, {}), *[scaling] * (conversion != "ToTensor"), *after]
    with warnings.catch_warnings(action="ignore"):  # v2's ToTensor is deprecated
        return module.Compose([getattr(module, name)(**options) for name, options in parts])


def read_all(loader, context):
    torch.manual_seed(0)
    seen = []
    with context():
        try:
            for images, labels in loader:
                layout = [stride for stride, size in zip(images.stride(), images.shape, strict=True) if size > 1]
                seen.append((type(images), images.dtype, layout, images.tolist(), labels.dtype, labels.tolist()))
                seen.append(torch.default_generator.get_state().numpy().tobytes())
        except (ValueError, RuntimeError) as error:  # such as a crop that is too large
            seen.append(str(error))
    return seen


def assert_as_torch(dataset, **options):
    loader = DataLoader(dataset, 8, shuffle=True, **options)
    assert read_all(loader, mh.accelerate) == read_all(loader, contextlib.nullcontext)


def test_a_script_for_a_gpu_gets_torchs_batches(vision, batches):
    crop = [("RandomCrop", {"size": 6}), ("RandomHorizontalFlip", {})]
    loader = DataLoader(make_dataset(vision, "CIFAR100", compose(vision, False, crop, "ToTensor", [])), 8, shuffle=True)
    assert read_all(loader, lambda: mh.accelerate(cuda_as_cpu=True)) == read_all(loader, contextlib.nullcontext)
    assert [verdict is not None for verdict in batches._verdicts.values()] == [True]


@pytest.mark.parametrize("is_checked", [True, False], ids=["checked", "one sample checked"])
def test_generated_transforms_give_torchs_batches(vision, batches, is_checked, monkeypatch):
    monkeypatch.setattr(batches, "CHECKED_SAMPLES", 16 if is_checked else 1)  # so that no check hides a fault
    verdicts = []

    @seed(0)
    @settings(max_examples=150, deadline=None, database=None, suppress_health_check=list(HealthCheck))
    @given(
        kind=st.sampled_from(["FashionMNIST", "CIFAR100", "SVHN", "USPS"]),
        is_v2=st.booleans(),
        before=st.lists(geometric | by_pil, max_size=3),
        conversion=conversions,
        after=st.lists(flips | normalizations, max_size=2),
        is_wrapped=st.booleans(),
    )
    def check(kind, is_v2, before, conversion, after, is_wrapped):
        batches._verdicts.clear()
        dataset = make_dataset(vision, kind, compose(vision, is_v2, before, conversion, after))
        assert_as_torch(dataset, collate_fn=(lambda samples: default_collate(samples)) if is_wrapped else None)
        with contextlib.suppress(ValueError, RuntimeError):
            if dataset[0]:
                verdicts.extend(batches._verdicts.values())

    check()
    assert len(verdicts) > 50
    assert None not in verdicts


def test_subsets_and_loader_processes_get_the_same_batches(vision, batches, monkeypatch):
    transform = compose(vision, False, [("RandomCrop", {"size": 8, "padding": 2})], "ToTensor", [])
    dataset = Subset(Subset(make_dataset(vision, "CIFAR100", transform), torch.arange(20).flip(0)), range(1, 19))
    assert_as_torch(dataset)
    assert len(batches._verdicts) == 1
    with warnings.catch_warnings(action="ignore"):  # forking with threads
        assert_as_torch(dataset, num_workers=1, multiprocessing_context="fork")
        monkeypatch.setattr(batches._Source, "read", lambda *_: (torch.zeros(8, 1, 1, 1), [0] * 8))
        monkeypatch.setattr(batches, "_compare", lambda *_, **__: (1, 1, 1))
        with mh.accelerate():
            assert next(iter(DataLoader(dataset, 8, num_workers=1, multiprocessing_context="fork")))[0].shape[1] == 1


@pytest.mark.parametrize("change", ["lambda", "hook", "subclass", "target", "patch", "float64", "class"])
def test_anything_else_takes_the_ordinary_path(vision, batches, change, monkeypatch):
    transform = compose(vision, change == "class", [("RandomHorizontalFlip", {})], "ToImage", [])
    dataset = make_dataset(vision, "FashionMNIST", transform)
    with contextlib.ExitStack() as stack:
        if change == "lambda":
            transform.transforms.append(lambda x: x / x.max())
        elif change == "hook":
            transform.transforms[-1].register_forward_hook(lambda _, __, y: y - y.mean())
        elif change == "subclass":
            dataset.__class__ = type("Own", (type(dataset),), {"__getitem__": lambda _, i: (torch.rand(2), i)})
        elif change == "target":
            dataset.target_transform = lambda label: label % 2
        elif change == "patch":
            monkeypatch.setattr(vision.transforms.functional, "hflip", vision.transforms.functional.vflip)
        elif change == "float64":
            torch.set_default_dtype(torch.float64)
            stack.callback(torch.set_default_dtype, torch.float32)
        else:
            stack.enter_context(vision.tv_tensors.set_return_type("TVTensor"))
        assert_as_torch(dataset)
    assert not any(batches._verdicts.values())
