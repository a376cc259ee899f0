"""Times the second half of the steps of Transformers' trainer, which shows what a longer training tends to."""

from _application import read_clock
from transformers import TrainerCallback


class SecondHalf(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if state.global_step == state.max_steps // 2:
            self.began_s = read_clock()

    def on_train_end(self, args, state, control, **_):
        print(f"\nsecond_half_s {read_clock() - self.began_s:.3f}", flush=True)
