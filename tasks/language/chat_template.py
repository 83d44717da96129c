"""A base's chat template: the tokens of a prompt, and those of the answer that follows it.

The prompt is always the template's own, with its defaults, so that any program gives the model what it was trained on.
Templates differ in everything else, so a sample conversation shows what each one does.
"""

import re
from collections.abc import Sequence
from functools import cached_property
from typing import Any, NamedTuple

from jinja2 import TemplateError

from murmur.protocol.errors import OperatorError

from ..reading.problems import Rule, Unusable
from .conversations import END_THINK, REASONING_KEYS, THINK, Turn, has_think_marker
from .tokens import normalized

DATE_CALL = re.compile(r"strftime_now\s*\(")
OPEN_THINKING = re.compile(r"<think>(\s*)\Z")
EMPTY_THINKING = re.compile(r"(<think>\s*)?</think>\s*\Z|<\|channel>thought\s*<channel\|>\Z")  # the last is Gemma 4's

SYSTEM = Turn("system", "SampleSystem")
QUESTION = Turn("user", "SampleQuestion")
ANSWER = Turn("assistant", "SampleAnswer")
REASONED_ANSWER = ANSWER._replace(reasoning="SampleReasoning")
NEXT_QUESTION = Turn("user", "SampleFollowUp")

OTHER_BASE = "choose another base"
CHANGED_PROMPT = "the chat template changes the prompt if an answer follows it", OTHER_BASE
CHANGED_ENDING = "the chat template ends answers in different ways", OTHER_BASE
EARLY_END = "the base would stop before an answer ends", "correct the row, or eos_token_id in generation_config.json"
BROKEN_THINKING = (
    "an answer's thinking part is not closed, not at its start, or all of it",
    f"write {THINK}, the reasoning, {END_THINK} and then the answer",
)
LOST_TEXT = {
    "system": ("the chat template drops or changes a system prompt", f"move it into the question, or {OTHER_BASE}"),
    "user": ("the chat template drops or changes a question", f"remove the row, or {OTHER_BASE}"),
    "assistant": ("the chat template drops or changes an answer", f"remove the row, or {OTHER_BASE}"),
}
LOST_REASONING = (
    "the chat template has no place for an answer's reasoning, so only the answer is trained",
    "choose a base that reasons, remove the reasoning, or list its key in ignore",
)


class Encoded(NamedTuple):
    """Tokens, and a rule for each part of the conversation that they lack."""

    tokens: list[int]
    losses: list[Rule]


class ChatTemplate:
    """A tokenizer's template, with the tokens at which the base stops and the default system prompt."""

    def __init__(self, tokenizer: Any, end_tokens: Sequence[int], system: str) -> None:
        self.tokenizer = tokenizer
        self.end_tokens = end_tokens
        self._system = system

    @property
    def uses_date(self) -> bool:
        return DATE_CALL.search(self.tokenizer.get_chat_template()) is not None

    def prompt(self, turns: Sequence[Turn]) -> Encoded:
        """Return the tokens of the turns before an answer, and of its opening. May raise Unusable."""
        self._check_texts(turns)
        turns = self._with_system(turns)
        text = self._render(turns, opens_answer=True)

        losses = _lost_texts(turns, text)
        # A short system prompt can occur in the text by chance.
        if turns[0].role == "system" and not self._keeps_system:
            losses.append(LOST_TEXT["system"])
        return Encoded(self.tokenize(text), losses)

    def answer(self, earlier: Sequence[Turn], answer: Turn) -> Encoded:
        """Return the tokens that follow `prompt(earlier)`, up to the first end token. May raise Unusable."""
        self._check_texts([answer])

        losses = list[Rule]()
        text = self._continuation(earlier, answer)
        if text is None:
            text = self._continuation(earlier, answer.without_reasoning())
            losses = [LOST_REASONING] if answer.reasoning else []
        if text is None:
            raise Unusable(*CHANGED_PROMPT)
        if self._has_end_token(text):
            raise Unusable(*EARLY_END)

        prompt = self._render(earlier, opens_answer=True)
        tokens = self._tokens_after(prompt, text + self._ending)
        return Encoded(self._through_end_token(tokens), losses + _lost_texts([answer], text))

    def tokenize(self, text: str) -> list[int]:
        return self.tokenizer.encode(text, add_special_tokens=False)

    # What surrounds the text of an answer

    def opening(self) -> str:
        """Return the start of a thinking part that the prompt leaves open, or nothing."""
        open_thinking = OPEN_THINKING.search(self._render([QUESTION], opens_answer=True))
        return open_thinking[0] if open_thinking else ""

    def leads(self) -> list[str]:
        """Return what is trained before the text of a plain answer and of a reasoned one, without the reasoning."""
        texts = [self._continuation([QUESTION], answer) for answer in (ANSWER, REASONED_ANSWER)]
        leads = [text.removesuffix(ANSWER.content) for text in texts if text]
        return [lead.replace(REASONED_ANSWER.reasoning, " ") for lead in leads]

    def trailer(self) -> list[int]:
        """Return the tokens between the text of an answer and its end token."""
        return self._through_end_token(self.tokenize(self._ending))[:-1]

    # From turns to text

    def _continuation(self, earlier: Sequence[Turn], answer: Turn) -> str | None:
        """Return the text after a prompt, with reasoning and answer but no ending, or None if no such text fits."""
        # Some templates keep only the latest reasoning, so the prompt has one that the whole conversation lacks.
        earlier = [turn.without_reasoning() for turn in earlier]
        prompt = self._render(earlier, opens_answer=True)

        whole = self._render([*earlier, answer], opens_answer=False)
        if not whole.endswith(self._last_ending):
            raise Unusable(*CHANGED_ENDING)
        whole = whole.removesuffix(self._last_ending)
        open_thinking = OPEN_THINKING.search(prompt)

        if whole.startswith(prompt):
            text = whole.removeprefix(prompt)
            is_closed = END_THINK in text or not open_thinking
            if is_closed and _has_reasoning(text, answer):
                return text

        # Many templates begin a thinking part in the prompt, but leave it out of a finished conversation.
        if open_thinking and whole.startswith(prompt[: open_thinking.start()]):
            space = open_thinking[1]
            return answer.reasoning + space + END_THINK + space * 2 + answer.content

        # Others turn thinking off, with an empty thinking part that only the prompt has.
        empty_thinking = EMPTY_THINKING.search(prompt)
        if empty_thinking and not answer.reasoning and whole == prompt[: empty_thinking.start()] + answer.content:
            return answer.content
        return None

    def _render(self, turns: Sequence[Turn], *, opens_answer: bool) -> str:
        messages = [self._message(turn) for turn in self._with_system(turns)]
        return self._apply(messages, opens_answer=opens_answer)

    def _with_system(self, turns: Sequence[Turn]) -> Sequence[Turn]:
        if self._system and turns[0].role != "system":
            return [Turn("system", self._system), *turns]
        return turns

    def _message(self, turn: Turn) -> dict[str, str]:
        """Return a turn as a message, with its reasoning in a form that the template reads."""
        if turn.inline and self._keeps_inline_reasoning:
            return {"role": turn.role, "content": turn.inline}
        message = {"role": turn.role, "content": turn.content}
        if turn.reasoning and self._reasoning_key:
            message[self._reasoning_key] = turn.reasoning
        return message

    def _apply(self, messages: list[dict[str, str]], *, opens_answer: bool) -> str:
        try:
            return self.tokenizer.apply_chat_template(messages, add_generation_prompt=opens_answer, tokenize=False)
        except TemplateError as error:
            remedy = "correct the roles, remove system from the recipe's [model], or use another base"
            raise OperatorError(f"the base's chat template refuses a conversation ({error}): {remedy}") from None

    # What the sample conversation shows

    @cached_property
    def _last_ending(self) -> str:
        """The text after the last answer of a conversation."""
        before, answer, ending = self._render([QUESTION, ANSWER], opens_answer=False).partition(ANSWER.content)
        if not answer or QUESTION.content not in before:
            message = f"the base's chat template drops the text of questions or answers: {OTHER_BASE}"
            raise OperatorError(message).without_data()
        return ending

    @cached_property
    def _ending(self) -> str:
        """The text after an answer, with an end token. In GLM's templates, that is the role of the next question."""
        if self._has_end_token(self._last_ending):
            return self._last_ending

        continued = self._render([QUESTION, ANSWER, NEXT_QUESTION], opens_answer=True)
        after_answer = continued.partition(ANSWER.content)[2]
        before_question = after_answer.partition(NEXT_QUESTION.content)[0]
        if self._has_end_token(before_question):
            return before_question
        raise OperatorError(
            f"the chat template ends no answer with {self.tokenizer.decode(self.end_tokens[:1])}, at which the "
            "base stops: choose an instruction-tuned model, or correct eos_token_id in generation_config.json"
        ).without_data()

    @cached_property
    def _keeps_system(self) -> bool:
        return SYSTEM.content in self._render([SYSTEM, QUESTION], opens_answer=True)

    @cached_property
    def _reasoning_key(self) -> str | None:
        """The key of a message in which the template looks for reasoning."""
        reasoning = REASONED_ANSWER.reasoning
        return next((key for key in REASONING_KEYS if reasoning in self._sample_answer({key: reasoning})), None)

    @cached_property
    def _keeps_inline_reasoning(self) -> bool:
        """Whether the template neither strips a thinking part from an answer's text nor adds a second one."""
        reasoning = REASONED_ANSWER.reasoning
        text = self._sample_answer({"content": f"{THINK}\n{reasoning}\n{END_THINK}\n\n{ANSWER.content}"})
        return reasoning in text and text.count(END_THINK) == 1

    def _sample_answer(self, changes: dict[str, str]) -> str:
        """Return the text after the sample question, if the answer's message has these changes."""
        *earlier, answer = (self._message(turn) for turn in self._with_system([QUESTION, ANSWER]))
        text = self._apply([*earlier, answer | changes], opens_answer=False)
        return text.partition(QUESTION.content)[2]

    # From text to tokens

    def _tokens_after(self, prompt: str, text: str) -> list[int]:
        """Return the tokens of a text that continues the tokens of a prompt."""
        prompt_tokens = self.tokenize(prompt)
        all_tokens = self.tokenize(prompt + text)
        if all_tokens[: len(prompt_tokens)] == prompt_tokens:
            return all_tokens[len(prompt_tokens) :]

        # One token spans both, such as two line breaks. The model can only continue the tokens that it is given.
        tokens = self.tokenize(text)
        if self.tokenizer.decode(prompt_tokens + tokens) != self.tokenizer.decode(all_tokens):
            raise Unusable(*CHANGED_PROMPT)
        return tokens

    def _has_end_token(self, text: str) -> bool:
        return any(token in self.end_tokens for token in self.tokenize(text))

    def _through_end_token(self, tokens: list[int]) -> list[int]:
        for position, token in enumerate(tokens):
            if token in self.end_tokens:
                return tokens[: position + 1]
        raise Unusable("an answer's text merges with its end token", OTHER_BASE)

    def _check_texts(self, turns: Sequence[Turn]) -> None:
        """Raise Unusable for a text that the model would take for a part of the template."""
        texts = [text for turn in turns for text in (turn.content, turn.reasoning)]
        if any(token in text for token in self.tokenizer.all_special_tokens for text in texts):
            raise Unusable("a row contains a special token of the base", "remove the chat template from it")

        has_stray_marker = any(has_think_marker(turn.content) for turn in turns if turn.role == "assistant")
        if has_stray_marker and has_think_marker(self.tokenizer.get_chat_template()):
            raise Unusable(*BROKEN_THINKING)


def _lost_texts(turns: Sequence[Turn], text: str) -> list[Rule]:
    """Return a rule for each turn that a text lacks. Templates may change white space."""
    text = normalized(text)
    return [LOST_TEXT[turn.role] for turn in turns if normalized(turn.content) not in text]


def _has_reasoning(text: str, answer: Turn) -> bool:
    """Return whether a text has an answer's reasoning, apart from the answer itself, which may repeat it."""
    before_answer = normalized(text).removesuffix(normalized(answer.content))
    return normalized(answer.reasoning) in before_answer
