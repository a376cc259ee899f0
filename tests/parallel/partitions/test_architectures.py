"""The manual's table of architectures against kinds of parallelism is true."""

import re
from pathlib import Path

import pytest
import torch

MANUAL = (Path(__file__).parents[3] / "docs" / "partitions.md").read_text(encoding="utf-8")
HEADER, _, *ROWS = (
    [cell.strip(" `") for cell in line.strip("|").split("|")]
    for line in re.search(r"^\| architecture \|.*?\n\n", MANUAL, re.MULTILINE | re.DOTALL)[0].strip().splitlines()
)
#: The table's rows, as `architectures.NAMES` has them.
NAMES = {
    "GPT-2": "gpt2",
    "Llama (grouped-query attention)": "llama",
    "BERT": "bert",
    "T5": "t5",
    "ViT": "vit",
    "ResNet": "resnet",
    "Llama with LoRA (peft)": "lora",
}
PLANS = {
    "--mesh tensor=2": {"mesh": "tensor=2"},
    "--mesh pipeline=2": {"mesh": "pipeline=2"},
    "--shard 3": {"workers": 2, "shard": 3},
    "--mesh tensor=2,pipeline=2": {"mesh": "tensor=2,pipeline=2"},
}
#: Each worker process takes seconds to import transformers, so all other cells run only on threads.
ON_PROCESSES = [
    ("llama", "--mesh tensor=2", "shared"),
    ("t5", "--mesh pipeline=2", "gloo"),
    pytest.param("lora", "--shard 3", "gloo", marks=pytest.mark.e2e("peft")),
    ("gpt2", "--mesh tensor=2,pipeline=2", "shared"),
]


def test_table_has_exactly_the_tested_cells():
    assert ["architecture", *PLANS] == HEADER
    assert [[title, *["yes"] * len(PLANS)] for title in NAMES] == ROWS


def save_and_load(name, model, folder):
    from tests.parallel.partitions import architectures

    model.save_pretrained(folder)
    if name == "lora":  # only the adapters are saved
        import peft

        return peft.PeftModel.from_pretrained(architectures.build_model(name).unload(), folder)
    return type(model).from_pretrained(folder)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "column", "transport"),
    [*((name, column, "threads") for name in NAMES.values() for column in PLANS), *ON_PROCESSES],
)
def test_model_trains_like_one_process_and_loads_again(name, column, transport, tmp_path, caplog):
    from tests.parallel.partitions import architectures

    result = architectures.assert_trains_like_one_process(name, transport=transport, **PLANS[column])
    assert not re.search("did not reach|has left a tensor", caplog.text)
    loaded, fresh = save_and_load(name, result.model, tmp_path), architectures.build_model(name)
    fresh.load_state_dict(result.state)
    batch = architectures.list_batches(name)[0]
    with torch.no_grad():
        expected = result.model.eval()(**batch).logits
        for model in (loaded, fresh):
            torch.testing.assert_close(model.state_dict(), result.model.state_dict(), rtol=0, atol=0)
            torch.testing.assert_close(model.eval()(**batch).logits, expected)


@pytest.mark.slow
@pytest.mark.parametrize("column", PLANS)
@pytest.mark.parametrize("name", NAMES.values())
def test_no_worker_holds_the_whole_model(name, column):
    """A plan that left the model whole would also train like one process."""
    import manyhands as mh
    from tests.parallel.partitions import architectures

    outline = mh.api.outline_plan(architectures.make_task(name), mh.Plan(transport="threads", **PLANS[column]))
    whole = sum(p.numel() for p in architectures.build_model(name).parameters())
    assert max(part.parameters for part in outline.parts) < 0.9 * whole
