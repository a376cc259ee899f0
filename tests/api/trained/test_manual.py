"""The commands and examples of docs/files.md run, with tiny models in place of those that it downloads."""

import re
import shlex
from pathlib import Path

import pytest

from manyhands.cli import main
from tests.api.trained.files import LABELS, PAIRS, TEXTS, publish, write_csv, write_jsonl, write_photos
from tests.test_documentation import FILES_PAGE, blocks, commands


@pytest.mark.e2e("peft")
@pytest.mark.timeout(600)
def test_the_page_takes_each_kind_of_file_from_train_to_apply_and_export(tmp_path, monkeypatch, capfd):
    pytest.importorskip("peft")
    pytest.importorskip("timm")
    monkeypatch.chdir(tmp_path)
    customers = [(f"{1000 + i}-AB", i % 50, "Yes" if i % 50 < 20 else "No") for i in range(400)]
    chats = [
        [{"role": "user", "content": x["prompt"]}, {"role": "assistant", "content": x["completion"]}] for x in PAIRS
    ]
    write_csv(Path("customers.csv"), ["customerID", "tenure", "Churn"], customers)
    write_csv(Path("june.csv"), ["Churn", "tenure", "customerID"], [row[::-1] for row in customers[:100]])
    write_csv(Path("new_customers.csv"), ["customerID", "tenure"], [("1-AB", 2), ("2-AB", 45)])
    write_csv(Path("reviews.csv"), ["text", "label"], zip(TEXTS, LABELS, strict=True))
    write_jsonl(Path("chats.jsonl"), [{"messages": messages} for messages in chats])
    Path("questions.txt").write_text("w1 w5\nw2 w6 w7\n")
    write_photos(Path("photos"))
    write_photos(Path("new_photos"), 1)
    small = {
        "timm:resnet18.a1_in1k": ["timm:test_resnet(pretrained=False)", "--steps", "4"],
        "hf:sentence-transformers/all-MiniLM-L6-v2": [publish(tmp_path / "encoder", "bert")],
        "hf:HuggingFaceTB/SmolLM2-135M-Instruct": [publish(tmp_path / "decoder", "llama")],
    }
    variables = {}
    for block in blocks(FILES_PAGE):
        if block.language == "python":
            exec(block.text, variables)
        for command in commands(block) if block.language == "sh" else ():
            words = [new for word in shlex.split(command)[1:] for new in small.get(word, [word])]
            assert main(words) == 0, f"{command}\n{capfd.readouterr().err}"
    assert re.findall(r"^\d,\d-AB,(\w+),", Path("answers.csv").read_text(), re.MULTILINE) == ["Yes", "No"]
    assert len(Path("answers.jsonl").read_text().splitlines()) == 2
    assert Path("models/chat-adapter/adapter_model.safetensors").is_file()
