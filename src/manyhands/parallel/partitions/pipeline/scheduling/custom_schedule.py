"""A schedule written by the user, with one line for each rank, in the format in which schedules are printed."""

from manyhands._internal import files
from manyhands.errors import BadInput
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineSchedule, parse_schedule_text


def custom_schedule(
    ranks: int, micro_batches: int, *, rows: str | None = None, file: str | None = None
) -> PipelineSchedule:
    """Parse the schedule in ``rows`` or in the text file ``file``, such as ``rows="F0 F1 B0 B1 / F0 B0 F1 B1"``.

    There is a row for each rank; ``/`` or a new line separates them. The form is that of `manyhands plan`, see
    `schedule.parse_schedule_text`. The schedule determines the number of micro-batches.
    """
    text = read_schedule_text(rows, file)
    order = parse_schedule_text(text.replace("/", "\n"))
    if order.ranks != ranks:
        mesh = (
            f"Use mesh=pipeline={order.ranks} (--mesh pipeline={order.ranks}), or write" if order.ranks > 1 else "Write"
        )
        raise BadInput(
            f"pipeline=written: the schedule has {order.ranks} row{'s' * (order.ranks != 1)}, and the mesh has "
            f"{ranks} ranks of stages, which need a row each. {mesh} {ranks} rows."
        )
    order.validate()
    if order.micro_batches != micro_batches:
        raise BadInput(
            f"pipeline=written: the schedule has {order.micro_batches} micro-batches, and the plan has "
            f"micro_batches={micro_batches}. Leave micro_batches out (--micro-batches); the schedule sets their "
            "number."
        )
    return order


def read_schedule_text(rows: str | None, file: str | None) -> str:
    """Return the schedule's text from ``rows`` or ``file``; raise `BadInput` for both, neither or a bad file."""
    if (rows is None) == (file is None) or not isinstance(rows if file is None else file, str):
        raise BadInput(
            "pipeline=written needs either rows= or file=, with a row for each rank, e.g. written(rows='F0 F1 B0 B1 / "
            "F0 B0 F1 B1') or written(file='schedule.txt')."
        )
    if file is None:
        assert rows is not None
        return rows
    try:
        return files.read(file)
    except (OSError, ValueError) as e:
        raise BadInput(
            f"pipeline=written(file={file!r}) cannot be read: {getattr(e, 'strerror', None) or e}."
        ) from None
