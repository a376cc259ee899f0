"""A model gets the same tokens for a prompt when it is used as when it was trained."""

import pytest

import manyhands as mh
from manyhands.tasks.data.user_files.answer_tokens import tokenize_prompt
from manyhands.tasks.data.user_files.json_lines import TextRecord
from manyhands.tasks.data.user_files.pretrained import load_tokenizer
from tests.api.trained.files import SPECIAL, publish, train, write_jsonl

ANSWERS = {"oak": "yes", "elm": "no", "fir": "7"}
TEMPLATE = (
    "{% for m in messages %}{{ m.role[0] }}: {{ m.content }}[EOS]{% endfor %}"
    "{% if add_generation_prompt %}a: {% endif %}"
)


@pytest.fixture(scope="module", params=["ByteLevelBPETokenizer", "SentencePieceBPETokenizer"])
def model(request, tmp_path_factory):
    import tokenizers
    import transformers

    spec = publish(folder := tmp_path_factory.mktemp("model"), "llama", vocab_size=300, initializer_range=0.02)
    core = getattr(tokenizers, request.param)()
    text = ["oak elm fir yes no u: a:\n\n", "no7"] * 2
    core.train_from_iterator(text, special_tokens=list(SPECIAL.values()), show_progress=False)
    core = tokenizers.Tokenizer.from_str(core.to_str())
    transformers.PreTrainedTokenizerFast(tokenizer_object=core, chat_template=TEMPLATE, **SPECIAL).save_pretrained(
        folder
    )
    return spec


@pytest.mark.parametrize(
    ("prompt", "answer"),
    [
        ("oak ", "yes"),
        ("oak  ", "yes"),
        ("oak ", "7"),
        ("oak y", "es no"),
        ("a:\n", "\n"),
        ("oak", " no"),
        (None, "no"),
    ],
)
def test_an_answer_is_learned_after_the_tokens_of_its_prompt(tmp_path, model, prompt, answer):
    messages = [{"role": "user", "content": "oak"}, {"role": "assistant", "content": answer}]
    record = {"prompt": prompt, "completion": answer} if prompt else {"messages": messages}
    path = write_jsonl(tmp_path / "a.jsonl", [record])
    inputs, labels = mh.data.load(f"file({str(path)!r}, pretrained={model!r})").train[0]
    tokenizer = load_tokenizer(model)
    given = tokenize_prompt(tokenizer, TextRecord(1, record), is_chat=not prompt, has_encoder=False)
    learned = labels[labels >= 0].tolist()
    assert inputs["input_ids"].tolist() == given + learned[:-1]
    assert tokenizer.decode(given + learned) == f"{tokenizer.decode(given)}{answer}[EOS]"


@pytest.mark.slow
@pytest.mark.parametrize("form", ["space in the prompt", "space in the completion", "text"])
def test_answers_are_right_with_and_without_a_space_after_the_prompt(tmp_path, model, form):
    records = [
        {
            "space in the prompt": {"prompt": f"{word} ", "completion": answer},
            "space in the completion": {"prompt": word, "completion": f" {answer}"},
            "text": {"text": f"{word} {answer}"},
        }[form]
        for word, answer in ANSWERS.items()
    ]
    data = write_jsonl(tmp_path / "a.jsonl", records * 4)
    train(tmp_path / "run", model=model, data=data, optimizer="adam(lr=0.01)", batch_size=8, steps=120)
    answers = mh.load(tmp_path / "run").predict([word + end for end in ("", " ") for word in ANSWERS])
    leads = {"space in the prompt": ("", ""), "space in the completion": (" ", " "), "text": (" ", "")}[form]
    assert [x["prediction"] for x in answers] == [lead + answer for lead in leads for answer in ANSWERS.values()]
