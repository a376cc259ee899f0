"""Disables the intended differences between one process and several workers, so that their runs are comparable.

dropout         is off
BatchNorm       normalizes each sample by itself, which keeps activations at their usual size; running statistics
                are still collected, but not used. SyncBatchNorm stays as it is.
augmentation    a data set's ``__getitem__`` draws from a seed that depends only on the index
"""

import numbers
import weakref
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset, Subset, TensorDataset

from manyhands.scripts.check.patching import Call, wrap
from manyhands.scripts.check.trace import Feature
from manyhands.tasks.data.loaders import random_state

BATCH_NORMS = nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d
_DROPOUTS = nn.Dropout, nn.Dropout1d, nn.Dropout2d, nn.Dropout3d, nn.AlphaDropout, nn.FeatureAlphaDropout
_DROPOUT_FUNCTIONS = "dropout", "dropout1d", "dropout2d", "dropout3d", "alpha_dropout", "feature_alpha_dropout"
_ATTENTION_DROPOUT_POSITION = 4


class Neutralizer:
    """Patches dropout, BatchNorm and data augmentation so that results do not depend on the number of workers. Records
    in ``features`` which of them the script uses.
    """

    def __init__(self, features: dict[Feature, str]) -> None:
        #: Whether a data set's ``__getitem__`` is running.
        self.is_fetching = False
        self._features = features
        self._data_set_classes: set[type] = set()
        self._trained_norms: weakref.WeakSet[nn.Module] = weakref.WeakSet()

    def install(self) -> None:
        """Permanently patch torch's dropout, attention, BatchNorm, DataLoader and TorchScript in this process."""
        for name in _DROPOUT_FUNCTIONS:
            wrap(F, name, self._skip_dropout)
        wrap(F, "scaled_dot_product_attention", self._attend)
        for kind in BATCH_NORMS:
            wrap(kind, "forward", self._normalize)
        wrap(DataLoader, "__init__", self._create_loader)
        if hasattr(torch.jit, "script"):  # torch 2.16 has none
            wrap(torch.jit, "script", _skip_scripting)

    def adapt(self, model: nn.Module) -> None:
        """Neutralize the model's dropout and BatchNorm layers that run in compiled code, which the patches miss."""
        for module in model.modules():
            if isinstance(module, _DROPOUTS) and module.p:
                module.p = 0.0
                self._features["dropout"] = ""
            elif isinstance(module, nn.RNNBase) and module.dropout:
                module.dropout = 0.0
                self._features["dropout"] = ""
            elif isinstance(module, BATCH_NORMS):
                module.register_forward_pre_hook(_do_nothing)  # the native engine leaves layers with hooks to torch

    def _skip_dropout(
        self, _: Call, input: Tensor, p: float = 0.5, training: bool = True, inplace: Any = 0, *args: Any, **kwargs: Any
    ) -> Tensor:
        if p and training:
            self._features["dropout"] = ""
        return input if inplace or not (p and training) else input.clone()

    def _attend(self, attend: Call, *args: Any, **kwargs: Any) -> Any:
        at = _ATTENTION_DROPOUT_POSITION
        if kwargs.pop("dropout_p", 0) or any(args[at : at + 1]):
            self._features["dropout"] = ""
        return attend(*(0.0 if k == at else x for k, x in enumerate(args)), **kwargs)

    def _normalize(self, forward: Call, layer: Any, input: Tensor, *args: Any, **kwargs: Any) -> Any:
        if layer.training or layer.running_mean is None:
            self._features["batch_norm"] = ""
            self._trained_norms.add(layer)
            with torch.no_grad():
                forward(layer, input, *args, **kwargs)
        elif layer not in self._trained_norms:  # frozen statistics are the same everywhere
            return forward(layer, input, *args, **kwargs)
        x = F.layer_norm(input, input.shape[1:], eps=layer.eps) if input.shape[1:].numel() > 1 else input.clone()
        by_channel = (-1, *(1,) * (input.dim() - 2))
        x = x if layer.weight is None else x * layer.weight.view(by_channel)
        return (x if layer.bias is None else x + layer.bias.view(by_channel)).to(input.dtype)

    def _create_loader(self, initialize: Call, loader: DataLoader[Any], /, *args: Any, **kwargs: Any) -> None:
        initialize(loader, *args, **kwargs)
        if not isinstance(loader.dataset, IterableDataset):
            self._seed_by_index(loader.dataset)
            if loader.worker_init_fn is None:  # the batches stay the same, and the draws of collate_fn become visible
                vars(loader).update(num_workers=0, persistent_workers=False, prefetch_factor=None, timeout=0)

    def _seed_by_index(self, data_set: Any) -> None:
        kind = type(data_set)
        if kind is Subset:
            self._seed_by_index(data_set.dataset)
        elif kind is ConcatDataset:
            for part in data_set.datasets:
                self._seed_by_index(part)
        elif kind not in self._data_set_classes and kind not in (TensorDataset, Tensor):
            self._data_set_classes.add(kind)
            if hasattr(getattr(kind, "__getitem__", None), "__code__"):  # not a list or an array
                wrap(kind, "__getitem__", self._fetch)

    def _fetch(self, get_item: Call, data_set: Any, index: Any) -> Any:
        if self.is_fetching or not isinstance(index, numbers.Integral):
            return get_item(data_set, index)
        self.is_fetching = True
        try:
            with random_state.SeededScope(int(index) % 2**32):
                return get_item(data_set, index)
        finally:
            self.is_fetching = False


def _skip_scripting(_: Call, obj: Any, *args: Any, **kwargs: Any) -> Any:
    """Stand in for `torch.jit.script` and return ``obj`` unscripted: TorchScript cannot compile or see the patches."""
    if isinstance(obj, nn.Module) and not hasattr(obj, "save"):
        vars(obj)["save"] = _do_nothing  # an exported file would be discarded anyway
    return obj


def _do_nothing(*_: object, **__: object) -> None:
    return
