"""What `chat` trains and answers with each kind of chat template, and what it reports as lost."""

import csv
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from murmur.protocol.errors import OperatorError
from murmur.tasks.chat import IGNORE, Chat
from tests.tasks.chat_templates import END, TEMPLATES, THINK_MARKERS, USER, make_tokenizer, template
from tests.tasks.tiny_text import write_lines

# For each template: the end of the prompt, and in «» what is trained of the answer A, without and with the reasoning R.
TRAINED = {
    "plain": ("«A[END]»", "«A[END]»"),
    "model opens": ("«<think>\n\n</think>\n\nA[END]»", "«<think>\nR\n</think>\n\nA[END]»"),
    "prompt opens": ("<think>\n«\n</think>\n\nA[END]»", "<think>\n«R\n</think>\n\nA[END]»"),
    "strips": ("<think>\n«\n</think>\n\nA[END]»", "<think>\n«R\n</think>\n\nA[END]»"),
    "verbatim": ("<think>«</think>A[END]»", "<think>«R</think>A[END]»"),
    "respaces": ("<think>\n«\n</think>\n\nA[END]»", "<think>\n«R</think>A[END]»"),
    "no end": ("<think>«</think>A[user]»", "<think>«R</think>A[user]»"),
    "turned off": ("<|channel>thought\n<channel|>«A[END]»", "<|channel>thought\n<channel|>«A[END]»"),
    "keeps latest": ("«A[END]»", "«A[END]»"),
}
THINKING = ("model opens", "prompt opens", "strips", "verbatim", "respaces", "no end")
LOST_REASONING = "the chat template has no place for an answer's reasoning, so only the answer is trained: row 1"


def user(content: str = "Q", **keys: Any) -> dict[str, Any]:
    return {"role": "user", "content": content, **keys}


def assistant(content: Any = "A", **keys: Any) -> dict[str, Any]:
    return {"role": "assistant", "content": content, **keys}


class Site:
    """Makes tasks for one row. They have a tokenizer and end tokens, but no base."""

    def __init__(self, folder: Path) -> None:
        self.file = folder / "chats.jsonl"

    def __call__(self, kind: str, row: Any, special_tokens: tuple[str, ...] = (), **options: Any) -> Chat:
        row = {"messages": row} if isinstance(row, list) else row
        task = Chat(file=write_lines(self.file, [row]), test_share=0, **options)
        tokenizer = make_tokenizer(TEMPLATES.get(kind, kind), special_tokens)
        vars(task).update(tokenizer=tokenizer, end_tokens=tokenizer.convert_tokens_to_ids([END, USER]))
        return task


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


def sequences(task: Chat) -> list[Any]:
    (example,) = task.examples_of("train")
    return [*example.arrays]


def shown(task: Chat) -> list[str]:
    return [task._highlight_trained(*sequence) for sequence in sequences(task)]


def last_answer(task: Chat) -> str:
    return shown(task)[-1].rpartition("[assistant]")[2]


def warnings(task: Chat) -> list[str]:
    return [line.said for line in task.site.problems.results()]


def model_that_writes(tokens: list[int]) -> Mock:
    model = Mock(wraps=torch.nn.Linear(1, 1))
    model.inner = Mock(device="cpu")
    model.inner.generate.side_effect = lambda input_ids, **_: torch.tensor([input_ids[0].tolist() + tokens])
    return model


@pytest.mark.parametrize("kind", TEMPLATES)
def test_a_plain_answer_is_trained_without_a_warning(site: Site, kind: str):
    task = site(kind, {"question": "Q", "answer": "A"})
    assert last_answer(task) == TRAINED[kind][0]
    assert warnings(task) == []


@pytest.mark.parametrize("key", ["reasoning_content", "thinking", "reasoning"])
@pytest.mark.parametrize("kind", TEMPLATES)
def test_reasoning_under_a_key_is_trained_or_reported(site: Site, kind: str, key: str):
    task = site(kind, [user(), assistant(**{key: "R"})])
    assert last_answer(task) == TRAINED[kind][1]
    assert warnings(task) == ([] if kind in THINKING else [LOST_REASONING])
    assert task.omitted()["cut"] == (kind not in THINKING)


@pytest.mark.parametrize("answer", ["<think>R</think>A", "R</think>A"])
@pytest.mark.parametrize("kind", TEMPLATES)
def test_reasoning_in_the_answer_is_trained_or_reported(site: Site, kind: str, answer: str):
    task = site(kind, {"question": "Q", "answer": answer})
    is_text = kind in ("plain", "keeps latest")
    assert last_answer(task) == (f"«{answer}[END]»" if is_text else TRAINED[kind][1])
    assert warnings(task) == ([LOST_REASONING] if kind == "turned off" else [])


@pytest.mark.parametrize("kind", ["plain", "strips"])
def test_ignored_reasoning_is_neither_trained_nor_reported(site: Site, kind: str):
    task = site(kind, [user(), assistant(thinking="R")], ignore=["thinking"])
    assert (last_answer(task), warnings(task)) == (TRAINED[kind][0], [])


def test_an_answer_that_repeats_its_reasoning_does_not_hide_the_loss(site: Site):
    assert warnings(site("plain", [user(), assistant("R, so A", thinking="R")])) == [LOST_REASONING]


@pytest.mark.parametrize("kind", ["plain", "model opens", "keeps latest"])
def test_a_template_that_continues_its_prompt_gives_its_own_tokens(site: Site, kind: str):
    messages = [user(), assistant("B"), user("P"), assistant()]
    task = site(kind, messages)
    assert sequences(task)[-1][0].tolist() == task.tokenizer.apply_chat_template(messages, return_dict=False)


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        (
            "strips",
            [
                "[user]Q[END][assistant]<think>\n«S\n</think>\n\nB[END]»",
                "[user]Q[END][assistant]B[END][user]P[END][assistant]<think>\n«R\n</think>\n\nA[END]»",
            ],
        ),
        ("no end", ["[user]Q[assistant]<think>«S</think>B[user]»P[assistant]<think>«R</think>A[user]»"]),
        (
            "keeps latest",
            ["[user]Q[END][assistant]«<think>S</think>B[END]»[user]P[END][assistant]«<think>R</think>A[END]»"],
        ),
    ],
)
def test_each_answer_of_a_conversation_is_trained_once_with_its_reasoning(site: Site, kind: str, expected: list[str]):
    task = site(kind, [user(), assistant("<think>S</think>B"), user("P"), assistant("<think>R</think>A")])
    assert (shown(task), warnings(task)) == (expected, [])


@pytest.mark.parametrize("special_tokens", [(), THINK_MARKERS], ids=["text", "special"])
@pytest.mark.parametrize("reasoning", ["", "R"])
@pytest.mark.parametrize("kind", TEMPLATES)
def test_predict_and_the_card_use_the_trained_prompt_and_give_the_trained_answer(
    site: Site, tmp_path: Path, kind: str, reasoning: str, special_tokens: tuple[str, ...]
):
    task = site(kind, [user(), assistant(thinking=reasoning)], special_tokens, system="S")
    ((tokens_T, targets_T),) = sequences(task)
    model = model_that_writes(tokens_T[targets_T != IGNORE].tolist())

    task.predict(model, site.file, tmp_path / "out.csv")
    with (tmp_path / "out.csv").open(newline="") as file:
        (row,) = csv.DictReader(file)

    transformers = Mock(**{"AutoTokenizer.from_pretrained.return_value": task.tokenizer})
    card = {"transformers": transformers, "folder": tmp_path, "model": model.inner}
    exec(task.prediction_code(), card)

    expected = "A"
    if reasoning and kind in THINKING:
        expected = TRAINED[kind][1].replace("«", "").removesuffix("[END]»").removesuffix("[user]»")
    assert row["prediction"] == card["predict"]("Q") == expected

    prompts = [call.kwargs["input_ids"][0].tolist() for call in model.inner.generate.call_args_list]
    assert prompts == [tokens_T[targets_T == IGNORE].tolist()] * 2


def test_unfinished_reasoning_is_not_taken_for_an_answer(site: Site):
    task = site("strips", [user(), assistant()])
    assert task.replies.text(task.template.tokenize("R")) == "<think>\nR …"


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        (assistant("<think>R"), "not closed"),
        (assistant("<think>R</think>"), "or all of it"),
        (assistant("B<think>R</think>A"), "not at its start"),
        (assistant("<think>R</think>A", thinking="S"), "several thinking parts"),
        (assistant(thinking="R", reasoning="S"), "several thinking parts"),
        (assistant(thinking="R[END]"), "special token"),
        (assistant([{"type": "thinking", "thinking": "R"}, {"type": "text", "text": "A"}]), "key reasoning_content"),
    ],
)
def test_unclear_reasoning_is_refused(site: Site, answer: dict[str, Any], message: str):
    with pytest.raises(OperatorError, match=message):
        site("strips", [user(), answer]).data("train")


@pytest.mark.parametrize(
    ("row", "name", "warning"),
    [
        ([user(name="N"), assistant(name="M", tool_calls=None)], "name", "the key name of messages is not used"),
        ([user(), assistant(thinking=True)], "thinking", "the key thinking of messages is not used"),
        ([user(thinking="R"), assistant()], "thinking", "the key thinking of messages is not used"),
        (
            {"messages": [user(), assistant()], "answer": "B"},
            "answer",
            "rows with messages don't use the column answer",
        ),
        (
            {"messages": [user(), assistant()], "conversations": [user(), assistant("B")]},
            "conversations",
            "rows with messages don't use the column conversations",
        ),
        (
            {"question": "Q", "answer": "A", "thinking": "R"},
            "thinking",
            "chats.jsonl: the column thinking is not used",
        ),
    ],
)
def test_an_unused_key_is_reported_once_until_it_is_ignored(site: Site, row: Any, name: str, warning: str):
    task = site("strips", row)
    assert (last_answer(task), warnings(task)) == (TRAINED["strips"][0], [warning])
    assert warnings(site("strips", row, ignore=[name])) == []


def test_a_dropped_system_prompt_is_reported_in_training_and_predictions(site: Site, tmp_path: Path):
    no_system = template().replace("in messages", "in messages if m.role != 'system'")
    warning = "the chat template drops or changes a system prompt: row 1"
    task = site(no_system, {"question": "Q", "answer": "A"}, system="S")
    assert (warnings(task), task.omitted()["cut"]) == ([warning], 1)
    assert warning in task.predict(model_that_writes(task.end_tokens[:1]), site.file, tmp_path / "out.csv")

    assert warnings(site(no_system, {"question": "S Q", "answer": "A"})) == []


def test_todays_date_is_reported_until_the_template_has_a_fixed_one(site: Site):
    dated = "{% if strftime_now is defined %}{{ strftime_now('%Y') }}{% endif %}" + template()
    (warning,) = warnings(site(dated, [user(), assistant()]))
    assert "today's date" in warning

    fixed = dated.replace("strftime_now('%Y')", "'2026'")
    assert warnings(site(fixed, [user(), assistant()])) == []


def test_a_template_that_drops_all_text_is_refused(site: Site):
    only_parts = "{% for m in messages %}[{{ m.role }}]{{ m.content[0].text }}[END]{% endfor %}"
    with pytest.raises(OperatorError, match="drops the text of questions or answers"):
        site(only_parts, [user(), assistant()]).data("train")
