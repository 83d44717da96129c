"""Signs that a text was damaged before it reached the site's table, by an export or a spreadsheet."""

import re
from collections.abc import Collection, Iterator
from typing import Any

from murmur.tables.files.text import has_controls

from .problems import Problems, Unusable
from .rows import is_no_value_mark

CELL_CHARACTERS = 32_767  # the most that a cell of Excel holds
EXPORT_AGAIN = "export it again from its source"
NO_VALUE = "a text is only a missing value or an error, such as NULL or #NAME?", f"{EXPORT_AGAIN}, or remove the row"
WRONG_ENCODING = "a text has characters from a wrong encoding", f"{EXPORT_AGAIN}, in UTF-8"
CUT_BY_SPREADSHEET = (
    f"a text has exactly {CELL_CHARACTERS:,} characters, so a spreadsheet has probably cut it",
    f"{EXPORT_AGAIN}, as CSV or JSON",
)

# How the later bytes of a character in UTF-8 look if they are read as Windows-1252 or Latin-1.
_LATER_BYTES = bytes(range(0x80, 0xC0))
_LATER = f"[{_LATER_BYTES.decode('cp1252', 'ignore')}{_LATER_BYTES.decode('latin-1')}]"
# Sound text also has an accented letter before such a sign, as in „Fuß“. So apart from the usual first bytes of Latin,
# Greek and punctuation, it takes two misread characters in a row. U+FFFD stands for a character that is lost.
_MISREAD = re.compile(rf"\ufffd|[ÂÃÅÎÏ]{_LATER}|â{_LATER}{{2}}|([Ä-ß]{_LATER}|[à-ï]{_LATER}{{2}}){{2}}")


def report_damage(value: Any, name: str, problems: Problems, ignored: Collection[str] = ()) -> None:
    """Warn of each kind of damage in a case's texts. It can't be undone, and a sound text may look the same.

    Args:
        value: A text, or lists and objects with texts, such as the messages of a conversation.
        name: The case's name.
        problems: Receives the warnings.
        ignored: The keys of objects whose values are not used.
    """
    texts = [*_texts_in(value, {key.casefold() for key in ignored})]
    if any(is_no_value_mark(text.strip()) for text in texts):
        problems.warnings[NO_VALUE].append(name)
    if any(_MISREAD.search(text) for text in texts):
        problems.warnings[WRONG_ENCODING].append(name)
    if any(len(text) == CELL_CHARACTERS for text in texts):
        problems.warnings[CUT_BY_SPREADSHEET].append(name)


def refuse_controls(value: Any) -> None:
    """Raise Unusable if a text, or one in these lists and objects, has control characters from a wrong encoding.

    Those that are part of a misread character, such as a quotation mark, leave the text readable: see `report_damage`.
    """
    if any(has_controls(_MISREAD.sub("", text)) for text in _texts_in(value, ()) if has_controls(text)):
        raise Unusable("a row has control characters from a wrong encoding", f"{EXPORT_AGAIN}, or remove the row")


def _texts_in(value: Any, ignored_keys: Collection[str]) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, list):
        for item in value:
            yield from _texts_in(item, ignored_keys)
    elif isinstance(value, dict):
        for key, item in value.items():
            if key.casefold() not in ignored_keys:
                yield from _texts_in(item, ignored_keys)
