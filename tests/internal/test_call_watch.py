"""Our function modes come and go without changing which one the end of a user's ``with`` removes."""

import torch
from torch import nn
from torch.overrides import BaseTorchFunctionMode

from manyhands._internal.call_watch import CallWatcher, call_unwatched, push_below_watchers
from manyhands._internal.torch_compat.modes import list_function_modes, remove_function_mode


class IdleWatcher(CallWatcher):
    def note_call(self, *_):
        return None

    note_module = note_call


def test_watchers_return_to_their_places():
    with IdleWatcher(), IdleWatcher(), torch.device("meta"), IdleWatcher():
        before = list_function_modes()
        assert call_unwatched(nn.Identity(), list_function_modes) == [before[2]]
        assert list_function_modes() == before
    assert torch.empty(1).is_cpu


def test_a_mode_below_a_watcher_leaves_the_users_mode_on_top():
    with IdleWatcher(), torch.device("meta"):
        before = list_function_modes()
        push_below_watchers(mode := BaseTorchFunctionMode())
        assert list_function_modes() == [mode, *before]
        remove_function_mode(mode)
    assert torch.empty(1).is_cpu
