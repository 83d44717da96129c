"""Conversations from the rows that people have: OpenAI's and ShareGPT's messages, texts, or questions and answers."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import cycle
from typing import Any, NamedTuple

from ..reading.json_rows import ListRow
from ..reading.problems import Unusable
from ..reading.rows import Row, Rows, cell, filled_cell

SHAREGPT_ROLES = {"human": "user", "gpt": "assistant"}
MESSAGE_COLUMNS = ("messages", "conversations")
PROMPT_COLUMNS = ("input", "context", "history", "tools")  # without these, an answer would not fit its question
REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")
NO_VALUE: tuple[object, ...] = (None, "", [], {})

THINK, END_THINK = "<think>", "</think>"


class Turn(NamedTuple):
    """One message of a conversation.

    Attributes:
        role: "system", "user" or "assistant".
        content: The text, without reasoning.
        trained: Whether it is an answer that counts in the loss.
        reasoning: What the model should think before this answer.
        inline: The answer as it was written, if its text begins with a thinking part.
        unused_keys: The message's keys that have a value, but are neither used nor ignored.
    """

    role: str
    content: str
    trained: bool = False
    reasoning: str = ""
    inline: str = ""
    unused_keys: tuple[str, ...] = ()

    def without_reasoning(self) -> Turn:
        return self._replace(reasoning="", inline="")


def with_lists_as_messages(rows: Rows) -> Rows:
    """Return the rows of a JSON file, with each row that is a list in the column `messages`.

    Lists of texts that all have one length above 2 stay as they are, because they are more likely a table's cells.
    """
    lists = {number: row for number, row in rows.by_number.items() if isinstance(row, ListRow)}
    lengths = {len(row.listed) for row in lists.values()}
    are_cells = (
        len(lengths) == 1 and lengths != {2} and not any(isinstance(row.get("1"), dict) for row in lists.values())
    )
    if not lists or are_cells:
        return rows

    other_columns = [name for name in rows.columns if not name.isdecimal()]  # the split
    by_number: dict[int, Row] = {
        number: {"messages": row.listed, **{name: row[name] for name in other_columns}} for number, row in lists.items()
    }
    return replace(rows, by_number=by_number, columns=["messages", *other_columns])


def lacks_roles(cells: Row) -> bool:
    """Return whether a row's messages are only texts. They then alternate between questions and answers."""
    messages = _listed_messages(cells)
    return isinstance(messages, list) and bool(messages) and all(isinstance(message, str) for message in messages)


def conversation(
    cells: Row, question_columns: Sequence[str], answer_column: str, ignored: Collection[str] = ()
) -> list[Turn]:
    """Return the turns of a row, which end with an answer.

    Args:
        cells: Either a list of messages under `messages` or `conversations`, or a question and its answer.
        question_columns: The columns that form the question, in a row without messages.
        answer_column: The column of the answer, in a row without messages.
        ignored: The keys of messages that the site doesn't want to be reported, nor used as reasoning.

    Raises:
        Unusable: The row is not such a conversation, or has no answer to train on.
    """
    turns = _messages(cells, ignored)
    if turns is None:
        question = _question(cells, question_columns)
        answer = Turn("assistant", filled_cell(cells, answer_column), trained=True)
        return [*question, _split_thinking(answer)]

    if lacks_roles(cells) and turns[-1].role == "user":  # half of all dialogues end so, and only answers are trained
        turns.pop()
    if not turns or turns[-1].role != "assistant":
        raise Unusable("a conversation does not end with an answer", "remove its last message")
    if not any(turn.trained for turn in turns):
        raise Unusable("all answers of a conversation have the weight 0", "remove the row")
    return turns


def prompt(cells: Row, question_columns: Sequence[str], ignored: Collection[str] = ()) -> list[Turn]:
    """Return the turns of a row up to its last question, for a prediction. The arguments are as in `conversation`."""
    turns = _messages(cells, ignored)
    if turns is None:
        return _question(cells, question_columns)
    last_question = max(index for index, turn in enumerate(turns) if turn.role == "user")
    return turns[: last_question + 1]


def unused_columns(cells: Row, columns: Sequence[str]) -> list[str]:
    """Return the filled-in columns that a row's list of messages overrides: some of `columns`, or a second list."""
    lists = [name for name in MESSAGE_COLUMNS if cells.get(name) is not None]
    if not lists:
        return []
    return [name for name in (*columns, *lists[1:]) if name != lists[0] and cells.get(name) not in NO_VALUE]


def has_think_marker(text: str) -> bool:
    return THINK in text or END_THINK in text


def _question(cells: Row, question_columns: Sequence[str]) -> list[Turn]:
    """Return a row's own system prompt, if any, and its question. Only the first question column must be filled in."""
    first, *others = question_columns
    parts = [filled_cell(cells, first), *(cell(cells, name) for name in others)]
    question = "\n\n".join(part for part in parts if part)
    return [*_system_turns(cells, question_columns), Turn("user", question)]


def _listed_messages(cells: Row) -> Any:
    return next((cells[name] for name in MESSAGE_COLUMNS if cells.get(name) is not None), None)


def _messages(cells: Row, ignored: Collection[str]) -> list[Turn] | None:
    """Return the turns of a row's list of messages, or None if it has no such list."""
    messages = _listed_messages(cells)
    if messages is None:
        return None
    if lacks_roles(cells):
        messages = [{"role": role, "content": text} for role, text in zip(cycle(("user", "assistant")), messages)]
    if not isinstance(messages, list) or not all(isinstance(message, dict) for message in messages):
        raise Unusable("a row's messages are not a list of objects", "give each message a role and a content")

    turns = [_parse_message(message, ignored) for message in messages]
    roles = [turn.role for turn in turns]
    if "user" not in roles or {*roles} - {"system", "user", "assistant"} or roles[0] == "assistant":
        raise Unusable("a conversation needs the roles user and assistant, and perhaps system", "begin with a question")
    return [*_system_turns(cells, ()), *turns]


def _system_turns(cells: Row, question_columns: Sequence[str]) -> list[Turn]:
    """Return the row's column `system` as one turn, or no turn.

    Raises Unusable if the row has another part of the prompt, such as `context`, that the model would not see.
    """
    seen_columns = {name.casefold() for name in question_columns}
    for name in PROMPT_COLUMNS:
        if cells.get(name) and name not in seen_columns:
            remedy = "add it to the list in the option question_column" if seen_columns else "put it into the messages"
            raise Unusable(f"the model would not see a row's {name}", f"{remedy}, or list it in ignore")

    system_prompt = "" if "system" in seen_columns else cell(cells, "system")
    return [Turn("system", system_prompt)] if system_prompt else []


def _parse_message(message: Row, ignored: Collection[str]) -> Turn:
    """Return a message in ShareGPT's or OpenAI's format as a turn. An answer is trained unless its weight is 0."""
    weight = message.get("weight", 1)
    if message.get("tool_calls") or weight not in (0, 1):
        raise Unusable("a message has tool calls, or a weight other than 0 or 1", "remove them")

    role_key, content_key = ("from", "value") if "from" in message else ("role", "content")
    content: Any = message.get(content_key)
    texts = _part_texts(content) if isinstance(content, list) else [filled_cell(message, content_key)]

    role = filled_cell(message, role_key)
    role = SHAREGPT_ROLES.get(role, role)
    ignored_keys = {key.casefold() for key in ignored}
    reasoning_keys = _reasoning_keys(message, ignored_keys) if role == "assistant" else []

    other_keys = _other_keys(message, (role_key, content_key, "weight", *reasoning_keys))
    if isinstance(content, list):
        other_keys += [key for part in content for key in _other_keys(part, ("type", "text"))]
    unused_keys = tuple(key for key in other_keys if key.casefold() not in ignored_keys)

    turn = Turn(role, "\n".join(texts), unused_keys=unused_keys)
    if role != "assistant":
        return turn
    answer = _split_thinking(turn._replace(trained=weight == 1))
    return _with_reasoning(answer, [cell(message, key) for key in reasoning_keys])


def _reasoning_keys(message: Row, ignored_keys: Collection[str]) -> list[str]:
    """Return the keys that hold an answer's reasoning. A flag such as `"thinking": true` is none."""
    return [key for key in REASONING_KEYS if key not in ignored_keys and isinstance(message.get(key), str)]


def _other_keys(message: Row, used_keys: Collection[str]) -> list[str]:
    """Return the further keys that have a value. Libraries for data sets give all messages all keys, with null."""
    return [key for key, value in message.items() if key not in used_keys and value not in NO_VALUE]


def _split_thinking(answer: Turn) -> Turn:
    """Return an answer with the thinking part at the start of its text, if any, as its reasoning."""
    before, _, after = answer.content.partition(END_THINK)
    reasoning = before.removeprefix(THINK).strip()  # if the prompt opens the thinking part, replies lack this marker
    content = after.strip()
    if not content or has_think_marker(reasoning) or has_think_marker(content):
        return answer
    return answer._replace(content=content, reasoning=reasoning, inline=answer.content)


def _with_reasoning(answer: Turn, values: Sequence[str]) -> Turn:
    """Return an answer with the reasoning that its message has as one of the values."""
    versions = {value.removeprefix(THINK).removesuffix(END_THINK).strip() for value in values}
    new_versions = versions - {"", answer.reasoning}
    if not new_versions:
        return answer

    reasoning = new_versions.pop()
    if new_versions or answer.reasoning or has_think_marker(reasoning):
        raise Unusable("an answer has several thinking parts", "keep one, or list the keys of the others in ignore")
    return answer._replace(reasoning=reasoning, inline="")


def _part_texts(parts: list[Any]) -> list[str]:
    if any(isinstance(part, dict) and part.get("type") in REASONING_KEYS for part in parts):
        raise Unusable("a message has reasoning as a part of its content", "move it to the key reasoning_content")
    if not parts or not all(isinstance(part, dict) and "text" in part for part in parts):
        raise Unusable("a message has content that is not text", "remove it")
    return [filled_cell(part, "text") for part in parts]
