"""Conversations from the rows that people have: OpenAI's and ShareGPT's messages, or questions and answers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from murmur.protocol.errors import OperatorError

from .rows import cell

SHAREGPT_ROLES = {"human": "user", "gpt": "assistant"}
PROMPT_KEYS = {"input", "context", "history", "tools"}  # keys without which an answer would not fit its question


class Turn(NamedTuple):
    """One message of a conversation. `trained` marks an answer that counts in the loss."""

    role: str
    content: str
    trained: bool = False


def conversation(number: int, row: dict[str, Any], question_columns: Sequence[str], answer_column: str) -> list[Turn]:
    """Return the turns of a row, which end with an answer.

    Args:
        number: The row's number, for messages.
        row: Either a list of messages under `messages` or `conversations`, or a question and its answer.
        question_columns: The columns that form the question, in a row without messages.
        answer_column: The column of the answer, in a row without messages.

    Raises:
        OperatorError: The row is not such a conversation, or has no answer to train on.
    """
    messages: Any = row.get("messages", row.get("conversations"))
    if messages is None:
        # `cell` returns a value as text, and raises if it is missing or empty.
        question = prompt(number, row, question_columns)
        return [*question, Turn("assistant", cell(number, row, answer_column), trained=True)]

    if not isinstance(messages, list) or not all(isinstance(message, dict) for message in messages):
        raise OperatorError(f"the messages of row {number} must be a list of objects with role and content")
    turns = [_parse_message(number, message) for message in messages]

    roles = [turn.role for turn in turns]
    if set(roles) - {"system"} != {"user", "assistant"} or roles[0] == "assistant" or roles[-1] != "assistant":
        raise OperatorError(f"row {number} needs the roles user and assistant, perhaps system, and an answer last")
    if not any(turn.trained for turn in turns):
        raise OperatorError(f"all answers of row {number} have the weight 0: remove the row")
    return [*_system_turns(number, row, ()), *turns]


def prompt(number: int, row: dict[str, Any], question_columns: Sequence[str]) -> list[Turn]:
    """Return a row's own system prompt, if any, and its question. Only the first question column must be filled in."""
    used_columns = [name for name in question_columns if name == question_columns[0] or row.get(name)]
    question = "\n\n".join(cell(number, row, name) for name in used_columns)
    return [*_system_turns(number, row, question_columns), Turn("user", question)]


def _system_turns(number: int, row: dict[str, Any], question_columns: Sequence[str]) -> list[Turn]:
    """Return the row's column `system` as one turn, or no turn.

    Raises OperatorError if the row has another part of the prompt, such as `context`, that the model would not see.
    """
    other_columns = {key.casefold(): key for key, value in row.items() if value and key not in question_columns}
    if unseen := other_columns.keys() & PROMPT_KEYS:
        remedy = "add it to the list in the option question_column" if question_columns else "put it into the messages"
        column = other_columns[min(unseen)]
        raise OperatorError(f"the model would not see {column!r} of row {number}: {remedy}, or rename it")

    if "system" not in other_columns:
        return []
    return [Turn("system", cell(number, row, other_columns["system"]))]


def _parse_message(number: int, message: dict[str, Any]) -> Turn:
    """Return a message in ShareGPT's or OpenAI's format as a turn. An answer is trained unless its weight is 0."""
    role_key, content_key = ("from", "value") if "from" in message else ("role", "content")
    content: Any = message.get(content_key)
    texts = _part_texts(number, content) if isinstance(content, list) else [cell(number, message, content_key)]

    weight = message.get("weight", 1)
    if message.get("tool_calls") or weight not in (0, 1):
        raise OperatorError(f"row {number} has tool calls, or a weight other than 0 or 1: remove them")

    role = cell(number, message, role_key)
    role = SHAREGPT_ROLES.get(role, role)
    return Turn(role, "\n".join(texts), trained=role == "assistant" and weight == 1)


def _part_texts(number: int, parts: list[Any]) -> list[str]:
    if not parts or not all(isinstance(part, dict) and "text" in part for part in parts):
        raise OperatorError(f"row {number} has content that is not text: remove it")
    return [cell(number, part, "text") for part in parts]
