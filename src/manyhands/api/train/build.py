"""The second step of `train`: build the model and load the data, and reject those that the run cannot use."""

import contextlib

from manyhands.api.train.deferred_model import BuiltModel, build_model
from manyhands.api.train.parsed_file import parse_on_one_rank
from manyhands.api.train.restore import RestoredRequest
from manyhands.api.train.run_folder import check_folder
from manyhands.communication import get_transport
from manyhands.launch.groups import fork_server
from manyhands.tasks.data.loaders.random_state import seed_python_and_numpy
from manyhands.tasks.data.user_files.reader import check_description, check_same_file
from manyhands.training.callbacks import check_callbacks
from manyhands.training.checkpoints.checkpoint import check_model_storable
from manyhands.training.sampling import batchnorm_min_batch


def build(request: RestoredRequest, parsed_files: contextlib.ExitStack) -> BuiltModel:
    """Return the model with its data. ``parsed_files`` removes what the ranks of a launcher share of those."""
    task, plan, folder = request.decision.task, request.decision.plan, request.folder
    if request.is_launched:
        check_callbacks(request.callbacks)
        seed_python_and_numpy(task.seed)  # ranks compare what their factories build, so these have to draw the same
        task = parse_on_one_rank(task, parsed_files, timeout_s=plan.timeout_s)
    else:
        check_folder(folder, request.options.resume)  # before anything is loaded; it is locked when the run begins
        check_callbacks(request.callbacks, plan.transport)
        if get_transport(plan.transport).uses_fork_server():
            fork_server.start()  # in parallel to what this process does first
    built = build_model(request.decision.copy_with(task=task), request.options.data_dir)
    task, model, splits = built.decision.task, built.decision.model, built.decision.splits
    if folder is not None:
        if request.options.resume:
            check_same_file(folder, splits, request.decision.resumed)
        check_model_storable(model)
        if splits.description is not None:
            check_description(folder, "run")
    batchnorm_min_batch.check_batch_sizes(task, model, splits)
    return built
