"""A folder of images with one subfolder for each class, or with ``train`` and ``test`` folders that have those."""

import dataclasses
import os
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from math import prod
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.errors import BadInput
from manyhands.tasks.data.dataset import Arrays, CollatedDataset, Dataset, Splits
from manyhands.tasks.data.user_files import split
from manyhands.tasks.data.user_files.classes import get_known_classes, keep_known_classes
from manyhands.tasks.data.user_files.hashes import Hashes, SampleFields, hash_texts
from manyhands.tasks.data.user_files.options import FileOptions, UnreadableFile, as_list, format_names
from manyhands.tasks.data.user_files.pretrained import ImageFormat, load_image_format
from manyhands.tasks.data.user_files.spec import IMAGE_SUFFIXES
from manyhands.tasks.data.user_files.split import build_splits

#: Images of one size keep it up to this side; all others are scaled to `DEFAULT_SIDE`.
MAX_KEPT_SIDE, DEFAULT_SIDE = 256, 64
#: Samples up to this size are decoded once and kept in memory; more are decoded whenever they are used.
MAX_DECODED_B = 2**28
#: The maximum number of seemingly truncated images to decode at the start: some cameras append data to every image.
MAX_CHECKED_IMAGES = 20
MAX_MEASURED_IMAGES = 256
_END_MARKERS = {**dict.fromkeys((".jpg", ".jpeg", ".jfif"), b"\xff\xd9"), ".png": b"IEND"}
_TAIL_B = 1024
_IDENTITY_B = 2**16
_TRAIN_FOLDERS, _TEST_FOLDERS = ("train", "training"), ("test", "testing", "val", "valid", "validation")
#: A folder with such a name and without subfolders is unlikely to be a class beside two others.
_UNLABELED_FOLDER = re.compile(r"(test(ing)?|val(idation)?|unlabell?ed|pred(ict(ions?)?)?)[ _-]?(set|data|images|\d)?")
_SPLIT_WORD = re.compile(r"(?<![a-z])(train(?:ing)?|test(?:ing)?|val(?:id|idation)?)(?=(?:set|data)?(?![a-z]))")
_FILLER = re.compile(r"(?<![a-z])(?:(?:data)?sets?|data|images?|imgs?|split)(?![a-z])|[\W_]")
_GRAY_MODES = ("1", "L", "LA", "I", "I;16", "I;16B", "I;16L")
_ORIENTATION_TAG = 0x0112


class _ImageHeader(NamedTuple):
    size: tuple[int, ...]  # when upright
    mode: str
    has_transparency: bool


class UnreadableImage(BadInput):
    """An image that is damaged. A table names the row that has its ``source``."""

    source: str
    reason: str


@dataclasses.dataclass(eq=False)
class ImageSamples:
    """A map-style data set that decodes images, from files or from uint8 arrays (height, width, channels)."""

    sources: Sequence[Any]
    target: Tensor
    form: ImageFormat

    def __len__(self) -> int:
        return len(self.sources)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        return decode_image(self.sources[index], self.form), self.target[index]


def _open_image(source: Any, *, decode: bool) -> Any:
    """Open a file or array as an upright image. Without ``decode``, only its size and mode are read."""
    try:
        from PIL import Image, ImageOps
    except ImportError:
        raise UnreadableFile("images need Pillow: pip install pillow (the extra images).") from None
    if isinstance(source, np.ndarray):
        return Image.fromarray(source[..., 0] if source.shape[-1] == 1 else source)
    try:
        with Image.open(source) as image:
            if image.mode == "F" or (image.mode == "I" and image.format != "PPM"):  # a PGM has at most 16 bits
                raise ValueError("its 32-bit pixels have no known range")
            if decode:
                return ImageOps.exif_transpose(image)
            # Without EXIF data in its header, asking for it would decode a PNG. Pillow turns a TIFF's size itself.
            is_turned = "exif" in image.info and image.getexif().get(_ORIENTATION_TAG) in (5, 6, 7, 8)
            return _ImageHeader(image.size[::-1] if is_turned else image.size, image.mode, image.has_transparency_data)
    except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as e:
        error = UnreadableImage(f"the image {source} cannot be read ({e}). Replace or delete it.")
        error.source, error.reason = source, str(e)
        raise error from None


def decode_image(source: Any, form: ImageFormat) -> Tensor:
    """Return a file, or a uint8 array (height, width, channels), as a sample."""
    image = _open_image(source, decode=True)
    from PIL import Image, ImageOps

    if image.mode.startswith("I"):  # Pillow would clip, not scale
        image = Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    if image.has_transparency_data:  # hidden pixels are often black, like the drawing on them
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    channels, height, width = form.shape
    image = image.convert("L" if channels == 1 else "RGB")
    method = Image.Resampling[form.interpolation.upper()]
    if form.crop is None:
        image = image.resize((width, height), method)
    elif form.library is not None and height == width:
        sides = [int(form.scaled_side * side / min(image.size)) for side in image.size]
        left, top = (round((side - width) / 2) if form.library == "timm" else (side - width) // 2 for side in sides)
        image = image.resize(sides, method).crop((left, top, left + width, top + height))
    else:
        image = ImageOps.fit(image, (width, height), method, bleed=(1 - form.crop) / 2)
    pixels: NDArray[Any] = np.asarray(image, dtype=np.float32).reshape(height, width, channels) / np.float32(255)
    pixels = (pixels - np.array(form.mean, np.float32)) / np.array(form.std, np.float32)
    return torch.from_numpy(np.ascontiguousarray(pixels.transpose(2, 0, 1)))


def _lacks_end_marker(source: Any) -> bool:
    """Return whether a JPEG or PNG file does not end as its format does. Only its last bytes are read."""
    marker = _END_MARKERS.get(os.path.splitext(source)[1].lower()) if isinstance(source, str) else None
    if marker is None:
        return False
    with open(source, "rb", buffering=0) as file:
        file.seek(max(os.fstat(file.fileno()).st_size - _TAIL_B, 0))
        return marker not in file.read()


def _choose_format(kinds: set[tuple[Any, str]], options: FileOptions, known: Mapping[str, Any]) -> ImageFormat:
    if "mean" in known.get("images", {}):
        form = ImageFormat.from_description(known)
    elif options.pretrained is not None:
        form = load_image_format(options.pretrained)
    else:
        (width, height), *others = {size for size, _ in kinds}
        if others or max(width, height) > MAX_KEPT_SIDE:
            width = height = DEFAULT_SIDE
        form = ImageFormat((1 if all(mode in _GRAY_MODES for _, mode in kinds) else 3, height, width))
    sides = as_list(options.size)
    return dataclasses.replace(form, shape=(form.shape[0], sides[0], sides[-1])) if sides else form


def _standardize(form: ImageFormat, sources: Sequence[Any]) -> ImageFormat:
    """Return the format with the mean and the deviation of each channel, which evenly spaced images give."""
    images = torch.stack([decode_image(source, form) for source in sources[:: 1 + len(sources) // MAX_MEASURED_IMAGES]])
    std, mean = ([round(x, 2) for x in values.tolist()] for values in torch.std_mean(images, (0, 2, 3), correction=0))
    return dataclasses.replace(form, mean=tuple(mean), std=tuple(max(x, 0.01) for x in std))


def build_image_sets(
    sources: Sequence[Any], target: Tensor, is_test: NDArray[np.bool_], options: FileOptions, known: Mapping[str, Any]
) -> tuple[list[Dataset], ImageFormat, dict[str, Any]]:
    """Return the training and test set of image files or arrays, the format that the model takes, and its entries."""
    headers = (_open_image(source, decode=False) for source in sources)
    kinds = {(x.size, x.mode, x.mode == "RGBA" or getattr(x, "has_transparency", False)) for x in headers}
    form = _choose_format({kind[:2] for kind in kinds}, options, known)
    if options.centers and options.version >= 4 and "mean" not in known.get("images", {}):
        form = _standardize(form, [sources[row] for row in np.flatnonzero(~is_test).tolist()])
    description = form.as_description()
    description["notation"]["has_transparency"] = any(kind[2] for kind in kinds)
    is_small = 4 * prod(form.shape) * len(sources) <= MAX_DECODED_B
    if not is_small:
        for source in islice(filter(_lacks_end_marker, sources), MAX_CHECKED_IMAGES):
            _open_image(source, decode=True)
    sets: list[Dataset] = []
    for mask in (~is_test, is_test):
        rows = np.flatnonzero(mask).tolist()
        samples = CollatedDataset(ImageSamples([sources[row] for row in rows], target[rows], form))
        sets.append(Arrays(*samples.rows(list(range(len(rows))))) if is_small and rows else samples)
    return sets, form, description


def _is_visible(name: str) -> bool:
    return not name.startswith((".", "__MACOSX"))


def _list_folders(folder: Path) -> list[Path]:
    return sorted(path for path in folder.iterdir() if _is_visible(path.name) and path.is_dir())


def list_files(folder: Path) -> list[Path]:
    """Return all files below a folder that are not hidden, in a fixed order. Links are followed once."""
    files, seen = [], set()
    for parent, folders, names in os.walk(folder, followlinks=True):
        is_new = os.path.realpath(parent) not in seen
        seen.add(os.path.realpath(parent))
        folders[:] = sorted(filter(_is_visible, folders)) if is_new else []
        files += [Path(parent, name) for name in sorted(names) if is_new and _is_visible(name)]
    return files


def is_image(path: Path) -> bool:
    """Return whether a file's name is that of an image."""
    return path.suffix.lower() in IMAGE_SUFFIXES


def _list_classes(folder: Path) -> dict[str, list[Path]]:
    classes = {path.name: list(filter(is_image, list_files(path))) for path in _list_folders(folder)}
    return {name: files for name, files in classes.items() if files}


class _SplitName(NamedTuple):
    """A folder's name as that of a split: ``seg_train_set`` has the word ``train`` and the stem ``seg``."""

    word: str
    stem: str


def _parse_split_name(name: str) -> _SplitName | None:
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()
    match = _SPLIT_WORD.search(name)
    return match and _SplitName(match[1], _FILLER.sub("", f"{name[: match.start()]}_{name[match.end() :]}"))


def _list_split_classes(folder: Path) -> dict[str, list[Path]]:
    """List the classes of a split, also if unpacking has put it into a second folder of the same name."""
    classes = _list_classes(folder)
    return _list_classes(folder / folder.name) if list(classes) == [folder.name] else classes


def _find_splits(path: Path) -> tuple[Path, list[Path]]:
    """Return the folder with the training classes, and the folders with test classes, the one to use first.

    A name such as ``test_tube`` is a split's only beside ``train_tube``, and a split has subfolders of images.
    """
    folders = _list_folders(path)
    by_name = {folder.name.lower(): folder for folder in folders}
    trains, tests = (
        [by_name[name] for name in names if name in by_name and _list_classes(by_name[name])]
        for names in (_TRAIN_FOLDERS, _TEST_FOLDERS)
    )
    if trains:
        return trains[0], tests
    named = {folder: name for folder in folders if (name := _parse_split_name(folder.name))}
    train_stems, test_stems = (
        {name.stem for name in named.values() if name.word in words} for words in (_TRAIN_FOLDERS, _TEST_FOLDERS)
    )
    named = {folder: name for folder, name in named.items() if not name.stem or name.stem in train_stems & test_stems}
    classes = {folder: _list_split_classes(folder) for folder in named}
    trains, tests = (
        [folder for word in words for folder, name in named.items() if name.word == word and classes[folder]]
        for words in (_TRAIN_FOLDERS, _TEST_FOLDERS)
    )
    others = [folder for folder in folders if folder not in named]
    if len(trains) == 1:
        stem = named[trains[0]].stem
        if (not stem and tests) or not any(len(_list_classes(folder)) > 1 for folder in others):
            return trains[0], [folder for folder in tests if named[folder].stem in ("", stem)]
    if trains or (len(named) > 1 and not others):
        raise UnreadableFile(
            f"its subfolders {format_names(folder.name for folder in named)} may be classes or training and test sets. "
            "Rename them if they are classes; else arrange the images as train/cats/1.jpg and test/cats/1.jpg."
        )
    return path, [folder for folder in tests if by_name.keys() & {name.lower() for name in classes[folder]}]


def _check_class_names(names: Sequence[str], known: Mapping[str, Any]) -> list[str]:
    """Reject a subfolder that seems to hold images without labels; return warnings for those that may be classes."""
    others = [name for name in names if not _UNLABELED_FOLDER.fullmatch(name.lower())]
    if len(others) < 2 or any(name.lower() in _TRAIN_FOLDERS for name in names):  # as among trains and cars
        return []
    doubtful = sorted(set(names) - {*others, *get_known_classes(known)})
    for name in doubtful:
        if name.lower() not in _TEST_FOLDERS or all(name.islower() != other.islower() for other in others):
            raise UnreadableFile(
                f"its subfolder {name} may be a class, or hold images without labels. Move it out of the folder, "
                "or rename it if it is a class."
            )
    return [f"the subfolder {x} is read as a class. If its images have no labels, move it out" for x in doubtful]


def _read_identity(source: str) -> bytes:
    """Return the bytes by which copies of an image are recognized. A large photo's size and end suffice."""
    with open(source, "rb") as file:
        size_B = os.fstat(file.fileno()).st_size
        if os.path.splitext(source)[1].lower() in _END_MARKERS:
            file.seek(max(size_B - _IDENTITY_B, 0))
        return b"%d " % size_B + file.read()


def identify_images(sources: Iterable[str]) -> SampleFields:
    """Return the hashes by which copies of image files are recognized."""
    return SampleFields({"image": hash_texts(map(_read_identity, sources))})


def hash_image_names(classes: Iterable[str], sources: Iterable[str]) -> Hashes:
    """Return the hashes by which images draw their side of the split: those of their classes and file names."""
    return hash_texts(f"{name}/{os.path.basename(file)}" for name, file in zip(classes, sources, strict=True))


def load_images(path: Path, options: FileOptions, known: Mapping[str, Any]) -> Splits:
    """Load images for a classification; the classes are the subfolders, in sorted order."""
    train_folder, test_folders = _find_splits(path)
    if train_folder == path:
        train = {name: files for name, files in _list_classes(path).items() if path / name not in test_folders}
    else:
        train = _list_split_classes(train_folder)
    test_folder = next(iter(test_folders), None)
    test = _list_split_classes(test_folder) if test_folder else {}
    warnings = _check_class_names(list(train), known) if options.version >= 2 else []
    if len(train) < (1 if get_known_classes(known) else 2) or all(
        name.lower() in _TRAIN_FOLDERS + _TEST_FOLDERS for name in train
    ):
        raise UnreadableFile(
            "a folder needs a subfolder of images for each of at least two classes, such as cats/1.jpg and dogs/1.jpg, "
            f"or train/cats/1.jpg; it has {format_names(train) or 'none'}. Name a table or text by its file. The "
            "folder of a built-in data set goes into --data-dir."
        )
    if unknown := sorted(test.keys() - train.keys()):
        raise UnreadableFile(f"{test_folder} has classes that {train_folder} lacks: {format_names(unknown)}.")
    if test and options.test_fraction is not None:
        raise UnreadableFile(f"test_fraction does not apply, as the test images are those in {test_folder}.")
    classes = keep_known_classes(known, list(train))
    numbers = dict(zip(train, classes.numbers.tolist(), strict=True))
    labeled = [(file, numbers[name]) for part in (train, test) for name, files in part.items() for file in files]
    sources = [str(file) for file, _ in labeled]
    labels = np.array([label for _, label in labeled], dtype=np.int64)
    fields = identify_images(sources)
    sides = split.SampleSplit(fields, np.arange(len(labels)) >= sum(map(len, train.values())))
    if not test:
        names = [classes.names[label] for _, label in labeled]
        sides = split.choose_test_samples(fields, lambda: hash_image_names(names, sources), labels, options, known)
    is_test = sides.is_test
    sets, form, description = build_image_sets(sources, torch.from_numpy(labels), is_test, options, known)
    counts = Counter(labels.tolist())
    sizes = format_names(f"{name} ({counts[i]:,})" for i, name in enumerate(classes.names))
    notes = [f"{len(classes.names):,} classes: {sizes}", *classes.notes, form.describe()]
    if unused := sorted(set(list_files(path)) - {file for file, _ in labeled}):
        notes.append(f"left out: {format_names((file.relative_to(path) for file in unused), 4)}")
    return build_splits(
        *sets,
        sides=sides,
        known=known,
        unit=f"images, the test ones from {test_folder.name}" if test and test_folder else "images, split at random",
        class_names=classes.names,
        description={"target": {"classes": classes.names}, **description},
        differences=warnings,
        notes=notes,
        test_places=np.flatnonzero(is_test),
    )
