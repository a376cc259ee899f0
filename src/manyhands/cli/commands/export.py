"""``manyhands export``: write the model of a run into a folder that its own library opens."""

import argparse
from pathlib import Path

from manyhands._internal.fast_import import paused_gc
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_given_options
from manyhands.cli.arguments.shared_options import add_switch, add_trained_run_options
from manyhands.cli.output import CommandResult

#: The task of ``transformers.pipeline`` for each head that has one.
_PIPELINES = {
    "causal_lm": "text-generation",
    "masked_lm": "fill-mask",
    "image_classification": "image-classification",
    "sequence_classification": "text-classification",
    "token_classification": "token-classification",
}


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands export`` to the parser."""
    add_trained_run_options(parser, takes_export=False)
    parser.add_argument("folder", type=Path, metavar="FOLDER", help="a new or empty folder")
    add_switch(parser, "--adapter", "after --lora, write only the adapter instead of merging it into the weights")


def execute(args: argparse.Namespace) -> CommandResult:
    """Export the model, and show how to open it."""
    with paused_gc():
        from manyhands.api.trained.export import export
    from manyhands._internal.model_names import parse_pretrained
    from manyhands._internal.reports.document import Definitions, Document, Section

    description = export(args.run, args.folder, **get_given_options(args, "weights", "adapter"))
    folder, published = str(args.folder), parse_pretrained(description["model"])
    task = None if published is None else _PIPELINES.get(published.options.get("head", ""))
    weights = str(args.folder / "model.safetensors")
    usage = {
        "safetensors": f"model.load_state_dict(safetensors.torch.load_file({weights!r}))",
        "timm": f"timm.create_model({f'local-dir:{folder}'!r}, pretrained=True)",
        "peft": f"peft.PeftModel.from_pretrained(base_model, {folder!r})",
        "transformers": f"transformers.pipeline({task!r}, {folder!r})"
        if task
        else f"transformers.AutoModelForSeq2SeqLM.from_pretrained({folder!r})",
    }
    files = sorted(path.name for path in args.folder.iterdir())
    rows = [("files", ", ".join(files)), ("open it", usage[description["library"]])]
    if name := description.get("fingerprints"):
        rows.append(("do not share", f"{name}, beside the folder: it has the fingerprints of your samples"))
    title = f"The {description['weights']} weights, of step {description['step']:,}, are in {folder}"
    return CommandResult(
        Document([Section(title, [Definitions(rows)])], description | {"folder": folder, "files": files})
    )
