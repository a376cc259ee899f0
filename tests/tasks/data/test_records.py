"""JSON Lines files: which tokens are learned, and which lines are rejected."""

import json

import pytest
import torch

from manyhands.errors import BadInput
from manyhands.tasks.data import load
from tests.api.trained.files import VOCABULARY, publish, write_jsonl


def chat(*texts):
    return [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(texts)]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return publish(tmp_path_factory.mktemp("model"), "gpt2")


@pytest.fixture
def read(tmp_path, model):
    def read(*lines, encoding="utf-8", length=None):
        text = "\r\n".join(line if isinstance(line, str) else json.dumps(line) for line in lines)
        (path := tmp_path / "a.jsonl").write_bytes(text.encode(encoding))
        return load(f"file({str(path)!r}, pretrained={model!r}, length={length})")

    return read


def spell(tokens):
    return " ".join(VOCABULARY[token] if token >= 0 else "-" for token in tokens)


TURNS = chat("w1", "w2", "w3", "w4")


@pytest.mark.parametrize(
    ("record", "labels"),
    [
        ({"text": "w1 w2 w3"}, "w2 w3 [EOS]"),
        ({"text": "w1 w2 [EOS]"}, "w2 [EOS]"),
        ({"prompt": "w1 w2", "completion": " w3"}, "- w3 [EOS]"),
        ({"prompt": "w1 w2", "completion": "3"}, "w23 [EOS]"),
        ({"messages": TURNS}, "- - - w2 [EOS] - - - - w4 [EOS]"),
        ({"prompt": TURNS[:3], "completion": TURNS[3:]}, "- - - - - - - - - w4 [EOS]"),
    ],
)
def test_only_answers_are_learned(read, record, labels):
    assert spell(read(record).train[0][1]) == labels


def test_a_prompt_whose_tokens_cannot_be_kept_is_reported(read):
    splits = read({"prompt": "w1", "completion": " w3"}, {"prompt": "w1 w2", "completion": "3"})
    assert splits.notes[0].endswith("apply may answer worse than the test suggests: line 2")


def test_a_batch_is_padded_to_its_own_longest_record(read):
    train = read({"text": "w1"}, "", {"text": "w1 w2"}, {"text": "w1 " * 9}, encoding="utf-16").train
    inputs, target = train.rows(torch.tensor([0, 1]))
    assert list(map(spell, inputs["input_ids"])) == ["w1 [PAD]", "w1 w2"]
    assert list(map(spell, target)) == ["[EOS] -", "w2 [EOS]"]
    assert inputs["attention_mask"].tolist() == [[1, 0], [1, 1]]


def test_truncated_and_skipped_records_are_reported(read):
    splits = read({"prompt": "w1", "completion": " w2" * 9}, {"prompt": "w1 " * 9, "completion": "w2"}, length=4)
    assert len(splits.train) == 1
    assert "1 records are truncated" in splits.notes[0]
    assert splits.notes[1].endswith("line 2")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('{"messages": [', "is not valid JSON"),
        ("[1]", "is not an object"),
        ({"question": "w1"}, "needs text.*question"),
        ({"text": "w1"}, "has text, but line 1 has messages"),
        ({"messages": "w1"}, "has messages = .*must be a list"),
        ({"messages": chat("w1")}, "has no answer"),
        ({"messages": chat("w1", "\ud83d")}, "is not valid JSON"),
    ],
)
def test_a_bad_line_is_named(read, line, message):
    with pytest.raises(BadInput, match=f"a.jsonl: line 3 {message}"):
        read({"messages": TURNS}, "", line)


CALL = {"role": "assistant", "content": "", "tool_calls": [{"type": "function", "function": {"name": "w9"}}]}


@pytest.mark.parametrize(
    ("record", "message"),
    [
        ({"messages": [TURNS[0], CALL]}, "has tool_calls, which the model's chat template leaves out"),
        ({"messages": TURNS, "tools": '[{"type": "function"}]'}, "has tools, which the model's chat template"),
        ({"messages": [TURNS[0], TURNS[1] | {"thinking": "w5"}]}, "has thinking, which"),
        ({"messages": [TURNS[0], TURNS[1] | {"weight": 0.5}]}, "has a message with weight = 0.5"),
        ({"messages": TURNS, "images": ["a.png"]}, "has images, which training cannot use"),
        ({"messages": TURNS, "label": 0}, "has label = 0"),
    ],
)
def test_a_field_that_would_be_dropped_is_named(read, record, message):
    with pytest.raises(BadInput, match=f"a.jsonl: line 2 {message}"):
        read({"messages": TURNS}, record)


def test_bad_answers_are_not_learned(read):
    splits = read(
        {"prompt": "w1", "completion": " w2", "label": False}, {"prompt": "w1", "completion": " w3", "label": True}
    )
    assert [spell(splits.train[0][1]), len(splits.train), splits.test] == ["w3 [EOS]", 1, None]
    assert splits.notes[0].endswith("with label false: line 1")
    weighted = [TURNS[0], TURNS[1] | {"weight": 0}, *TURNS[2:]]
    assert spell(read({"messages": weighted}).train[0][1]) == "- - - - - - - - - w4 [EOS]"


def test_keys_may_have_other_names(tmp_path, model):
    path = write_jsonl(tmp_path / "a.jsonl", [{"task": "w1", "input": "w2", "answer": " w3", "text": "w4"}])
    splits = load(f"file({str(path)!r}, pretrained={model!r}, prompt_key=['task', 'input'], completion_key='answer')")
    inputs, target = splits.train[0]
    assert (spell(inputs["input_ids"]), spell(target)) == ("w1 w2 w3", "- w3 [EOS]")


@pytest.mark.parametrize(
    ("turn", "labels"),
    [
        # The next role's token ends a turn.
        ("{{ '[BOS]' if m.role == 'user' else '[MASK]' }} {{ m.content }} ", ["- - w2 [BOS] - - w4 [BOS]"]),
        # Only the last answer has its reasoning.
        (
            "{{ '[BOS]' if m.role == 'user' else '[MASK]' }} "
            "{{ 'w9 ' if loop.last and m.role != 'user' }}{{ m.content }} ",
            ["- - w9 w2 [BOS]", "- - - - - - w9 w4 [BOS]"],
        ),
    ],
)
def test_each_answer_of_any_template_is_learned_with_its_end(tmp_path, turn, labels):
    model = publish(tmp_path, "gpt2")
    template = "{% for m in messages %}" + turn + "{% endfor %}{{ '[MASK] ' if add_generation_prompt }}"
    (tmp_path / "chat_template.jinja").write_text(template)
    train = load(f"file({str(write_jsonl(tmp_path / 'a.jsonl', [{'messages': TURNS}]))!r}, pretrained={model!r})").train
    assert [spell(train[k][1]) for k in range(len(train))] == labels
