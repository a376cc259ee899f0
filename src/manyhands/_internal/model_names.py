"""Parse the names of published models, ``hf:NAME`` and ``timm:NAME``, without importing torch.

``NAME`` is a name on the Hugging Face Hub or a folder. Options may follow in parentheses, as in any spec.
"""

from __future__ import annotations

import importlib.util
import os
from typing import Any, NamedTuple

from manyhands._internal.grammar import check_length, parse_call
from manyhands.errors import BadInput

#: A task's defaults for these models: those of transformers' ``TrainingArguments``.
PRETRAINED_DEFAULTS = {"batch_size": 8, "optimizer": "adamw(lr=5e-05)"}
_EXAMPLES = {"hf": "hf:distilbert/distilgpt2", "timm": "timm:resnet18"}


class PretrainedSpec(NamedTuple):
    """A parsed ``library:name(options)``."""

    library: str  # hf or timm
    name: str
    options: dict[str, Any]

    def __str__(self) -> str:
        return f"{self.library}:{self.name}"


def parse_pretrained(spec: object) -> PretrainedSpec | None:
    """Parse a model's spec if it names a published model; return None for any other.

    >>> parse_pretrained("hf:distilbert/distilgpt2(n_layer=2)")
    PretrainedSpec(library='hf', name='distilbert/distilgpt2', options={'n_layer': 2})
    >>> parse_pretrained("timm:create_model('resnet18')") is None  # a function, as in my_pkg.module:factory
    True
    """
    if not isinstance(spec, str):
        return None
    library, colon, rest = spec.strip().partition(":")
    if not colon or library not in _EXAMPLES:
        return None
    check_length(spec, kind="model")
    starts = [i for i, c in enumerate(rest) if c == "("] if rest.endswith(")") else []
    # A folder's name may contain parentheses.
    end = next((i for i in (len(rest), *reversed(starts)) if _is_folder(rest[:i])), starts[0] if starts else len(rest))
    name = rest[:end].strip()
    if _is_python_name(library, name):
        return None
    call = parse_call(f"{library}{rest[end:]}", kind="model")
    if not name or call.args:
        raise BadInput(
            f"model {spec}: the form is {library}:NAME or {library}:NAME(option=value, …), with a name on the Hugging "
            f"Face Hub or a folder, e.g. {_EXAMPLES[library]}."
        )
    return PretrainedSpec(library, os.path.expanduser(name), call.kwargs)


def _is_folder(name: str) -> bool:
    return os.path.isdir(os.path.expanduser(name))


def _is_python_name(library: str, name: str) -> bool:
    """Return whether ``library:name`` is a ``module:attribute``: a function of timm, or the user's ``hf.py``."""
    if not all(part.isidentifier() for part in name.split(".")) or _is_folder(name):
        return False
    if library == "timm":
        return name == "create_model" or name.startswith("models.")
    if os.path.isfile("hf.py") or os.path.isfile("hf/__init__.py"):
        return True
    module = importlib.util.find_spec("hf")
    return module is not None and module.origin is not None
