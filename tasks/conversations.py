"""Conversations from the rows that people have: OpenAI's and ShareGPT's messages, or questions and answers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from murmur.protocol.errors import OperatorError

from .rows import cell

ROLES = {"human": "user", "gpt": "assistant"}  # ShareGPT's
OF_PROMPTS = {"input", "context", "history", "tools"}  # keys without which an answer would not fit its question


class Turn(NamedTuple):
    role: str
    content: str
    trained: bool = False


def conversation(number: int, row: dict[str, Any], questions: Sequence[str], answer: str) -> list[Turn]:
    """A row's turns, with an answer last. questions, answer: its columns, unless it has messages."""
    messages: Any = row.get("messages", row.get("conversations"))
    if messages is None:
        return [*prompt(number, row, questions), Turn("assistant", cell(number, row, answer), True)]
    if not isinstance(messages, list) or not all(isinstance(message, dict) for message in messages):
        raise OperatorError(f"the messages of row {number} must be a list of objects with role and content")
    turns = [_turn(number, message) for message in messages]
    roles = [turn.role for turn in turns]
    if {*roles} - {"system"} != {"user", "assistant"} or roles[0] == "assistant" or roles[-1] != "assistant":
        raise OperatorError(f"row {number} needs the roles user and assistant, perhaps system, and an answer last")
    if not any(turn.trained for turn in turns):
        raise OperatorError(f"all answers of row {number} have the weight 0: remove the row")
    return [*_system(number, row, ()), *turns]


def prompt(number: int, row: dict[str, Any], questions: Sequence[str]) -> list[Turn]:
    """A row's own system prompt, if any, and its question. Only the first of its columns must be filled in."""
    parts = [cell(number, row, name) for name in questions if name == questions[0] or row.get(name)]
    return [*_system(number, row, questions), Turn("user", "\n\n".join(parts))]


def _system(number: int, row: dict[str, Any], used: Sequence[str]) -> list[Turn]:
    """Raises OperatorError if another part of the prompt would be left out."""
    filled = {key.casefold(): key for key, value in row.items() if value and key not in used}
    for key in sorted(filled.keys() & OF_PROMPTS):
        remedy = "add it to the list in the option question_column" if used else "put it into the messages"
        raise OperatorError(f"the model would not see {filled[key]!r} of row {number}: {remedy}, or rename it")
    return [Turn("system", cell(number, row, filled["system"]))] if "system" in filled else []


def _turn(number: int, message: dict[str, Any]) -> Turn:
    role, content = ("from", "value") if "from" in message else ("role", "content")
    parts: Any = message.get(content)
    texts = [cell(number, message, content)] if not isinstance(parts, list) else _texts(number, parts)
    if message.get("tool_calls") or message.get("weight", 1) not in (0, 1):
        raise OperatorError(f"row {number} has tool calls, or a weight other than 0 or 1: remove them")
    name = cell(number, message, role)
    name = ROLES.get(name, name)
    return Turn(name, "\n".join(texts), name == "assistant" and message.get("weight", 1) == 1)


def _texts(number: int, parts: list[Any]) -> list[str]:
    if not parts or not all(isinstance(part, dict) and "text" in part for part in parts):
        raise OperatorError(f"row {number} has content that is not text: remove it")
    return [cell(number, part, "text") for part in parts]
