"""Let PyPI's torchvision import beside a CPU build of torch, in the environment that `make` creates for tests.

Its compiled operators link to CUDA and do not load there. It tolerates that, except in the module that registers their
shape functions, so this empties that module. timm's classifiers and transforms use none of these operators.
"""

import importlib.util
from pathlib import Path

if __name__ == "__main__":
    try:
        importlib.import_module("torchvision")
    except RuntimeError as error:
        if "torchvision::nms does not exist" not in str(error):
            raise
        Path(importlib.util.find_spec("torchvision").origin).with_name("_meta_registrations.py").write_text("")
