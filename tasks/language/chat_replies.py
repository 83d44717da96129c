"""Turns generated tokens into a reply. Reasoning keeps its markers, and an empty thinking part is removed."""

import re
from collections.abc import Sequence

from .chat_template import ChatTemplate
from .conversations import END_THINK, THINK

# The same steps as `Replies.text`, for the card of an export.
REPLY_CODE = """\
end_tokens = {end_tokens}
special_tokens = [token for token, added in tokenizer.added_tokens_decoder.items() if added.special]
markers = {markers}  # special tokens that separate reasoning from the answer
opening = {opening!r}  # a thinking part that the prompt has begun
frame = {frame!r}  # what surrounds an answer without reasoning


def reply(tokens):
    hidden = set(special_tokens + end_tokens) - set(markers)
    text = opening + tokenizer.decode([token for token in tokens if token not in hidden])
    text = re.sub(frame, "", text).strip()
    return text if tokens[-1] in end_tokens else text + " …"
"""


class Replies:
    """Reads what a model writes after the prompt of a template."""

    def __init__(self, template: ChatTemplate) -> None:
        self._tokenizer = template.tokenizer
        self._end_tokens = [*template.end_tokens]
        self._opening = template.opening()

        leads = [self._opening + lead for lead in template.leads()]
        leads.append(f"{THINK} {END_THINK}")
        lead_tokens = {token for lead in leads for token in template.tokenize(lead)}
        special_tokens: set[int] = {
            token for token, added in self._tokenizer.added_tokens_decoder.items() if added.special
        }
        self._markers = (lead_tokens & special_tokens) - {*self._end_tokens}
        self._hidden = {*special_tokens, *self._end_tokens} - self._markers

        self._frame = _frame_pattern(leads, self._decode(template.trailer()))

    def text(self, tokens: Sequence[int]) -> str:
        """Return generated tokens as text, which ends with … if the model had not finished."""
        text = self._opening + self._decode(tokens)
        text = re.sub(self._frame, "", text).strip()
        return text if tokens[-1] in self._end_tokens else text + " …"

    def code(self) -> str:
        """Return code that defines `end_tokens`, and `reply` as an equal of `text`. It needs `re` and `tokenizer`."""
        markers = sorted(self._markers)
        return REPLY_CODE.format(end_tokens=self._end_tokens, markers=markers, opening=self._opening, frame=self._frame)

    def _decode(self, tokens: Sequence[int]) -> str:
        return self._tokenizer.decode([token for token in tokens if token not in self._hidden])


def _frame_pattern(leads: Sequence[str], trailer: str) -> str:
    """Return a regular expression for one of the leads at the start of a text, and for the trailer at its end."""
    patterns = {_with_any_spacing(lead) for lead in leads if lead.strip()}
    longest_first = sorted(patterns, key=lambda pattern: (-len(pattern), pattern))
    frame = rf"^\s*({'|'.join(longest_first)})"
    if trailer.strip():
        frame += rf"|{_with_any_spacing(trailer)}\s*$"
    return frame


def _with_any_spacing(text: str) -> str:
    return r"\s*".join(re.escape(word) for word in text.split())
