"""The text of the fine-tunings, and their call of a Trainer."""

import subprocess
import sys
import tempfile

STEPS = 200
#: About the mean length of a speech.
FIXED_TOKENS = 40
# In another process, since plain PyTorch must not import manyhands.
_PRINT_PLAYS = "from manyhands.tasks.data.built_in.tinyshakespeare import read_plays as r; print(r()[0].decode())"


def read_plays():
    return subprocess.run([sys.executable, "-c", _PRINT_PLAYS], stdout=subprocess.PIPE, text=True, check=True).stdout


def read_speeches(run):
    """Return what the characters say, in order, without their names. For fixed shapes each runs on into the next."""
    speeches = [speech.split(":\n", 1)[1] for speech in read_plays().split("\n\n") if ":\n" in speech]
    if run.has_fixed_shapes:
        return [" ".join(" ".join(speeches[i : i + FIXED_TOKENS]).split()[:FIXED_TOKENS]) for i in range(len(speeches))]
    return speeches


def limit_tokens(run, most):
    """Return the length at which speeches are cut. For fixed shapes all reach it, so that nothing is padded."""
    return FIXED_TOKENS if run.has_fixed_shapes else most


def fine_tune(run, trainer_class, arguments_class, options, **parts):
    """Train for `STEPS` steps with these training arguments, and return the mean loss."""
    _, steps = run.scale_length(1, STEPS)
    with tempfile.TemporaryDirectory() as folder:
        arguments = arguments_class(folder, max_steps=steps, save_strategy="no", use_cpu=True, **options)
        trainer = trainer_class(args=arguments, **parts)
        run.start()
        return {"loss": trainer.train().training_loss}
