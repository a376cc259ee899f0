"""What cibuildwheel runs on an installed wheel: it fails unless the native library is there and trains.

A build without a compiler succeeds with a wheel that has no library, so the build's exit status shows nothing.
"""

import runpy
from pathlib import Path

import manyhands as mh
from manyhands.operators.bindings import library

SOURCE = Path(__file__).resolve().parents[2] / "src"


def main():
    assert not library.FOLDER.resolve().is_relative_to(SOURCE), "manyhands was imported from the checkout"
    assert library.load() is not None, library.explain_missing()
    # The wheel also needs the builds that this processor does not load.
    targets = runpy.run_path(str(SOURCE / "manyhands/operators/native/build.py"))["targets"]()
    assert {path.name for path in library.FOLDER.glob("*.so")} == {f"manyhands-{name}.so" for name in targets}

    task = mh.Task(model="perceptron", data="digits", optimizer="adam(lr=0.01)", epochs=10)
    result = mh.train(task, mh.Plan(workers=2, engine="native"), progress=False)
    assert result.summary.test_accuracy > 0.85, result.summary.test_accuracy


if __name__ == "__main__":
    main()
