"""The language of a page: the viewer's while a request is handled or a fragment is rendered, otherwise English.

The code has English texts, which are translated when they are displayed, so functions need no language parameter.
tests/web/catalogue.py collects them into the catalogues.
"""

from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from gettext import GNUTranslations, NullTranslations
from io import BytesIO
from pathlib import Path
from typing import Any

from markupsafe import Markup

LOCALE = Path(__file__).parents[1] / "locale"
ENGLISH = "en"
LANGUAGES: Mapping[str, str] = {ENGLISH: "English", "zh-Hans": "中文"}  # by BCP 47 tag, each with its own name
COUNT = "{n:,} "  # what comes before the noun in a catalogue's singular and plural texts
TRADITIONAL_CHINESE = ("hant", "tw", "hk", "mo")  # the subtags of Chinese that is not Simplified

_language: ContextVar[str] = ContextVar("language", default=ENGLISH)


@contextmanager
def use_language(language: str) -> Generator[None]:
    """Use this language for everything rendered inside the block, also in threads started from it."""
    token = _language.set(language)
    try:
        yield
    finally:
        _language.reset(token)


def current_language() -> str:
    """Return the tag of the current language."""
    return _language.get()


def preferred_language(cookie: str | None, accepted: str) -> str:
    """Return the tag of the language for a viewer: the chosen one, else the browser's best supported one, else English.

    Args:
        cookie: The language that the viewer has chosen, if any.
        accepted: The Accept-Language header, as in "de, en;q=0.8". A weight of 0 refuses a language.
    """
    if cookie is not None and cookie in LANGUAGES:
        return cookie

    for tag, weight in _weighted_tags(accepted):
        if weight == 0:
            continue
        primary, *subtags = tag.split("-")
        if primary == "zh" and set(subtags).isdisjoint(TRADITIONAL_CHINESE):
            return "zh-Hans"
        if primary == ENGLISH:
            return ENGLISH
    return ENGLISH


def _weighted_tags(header: str) -> list[tuple[str, float]]:
    """Return the lowercase tags of an Accept-Language header with their weights, the highest first.

    Equal weights keep their order. An entry whose weight is not a number is skipped.
    """
    tags: list[tuple[str, float]] = []
    for entry in header[:1000].split(","):
        tag, _separator, weight = entry.strip().lower().partition(";q=")
        try:
            tags.append((tag, float(weight or 1)))
        except ValueError:
            continue
    return sorted(tags, key=lambda tag_and_weight: -tag_and_weight[1])


def _(text: str, **values: Any) -> str:
    """Translate an English text, and fill its {names} with the values. Without values, braces are literal."""
    # gettext returns the catalogue's header for an empty text
    translation = _catalogue(current_language()).gettext(text) if text else ""
    return translation.format(**values) if values else translation


def translate_markup(text: str, **values: Any) -> Markup:
    """Translate a text for a template, where this is called `_`. Markup in the text is kept, and values are escaped."""
    translation = Markup(_catalogue(current_language()).gettext(text))
    return translation.format(**values) if values else translation


def many(count: int, singular: str, plural: str = "") -> str:
    """Return a count with its translated noun, as in "1 client" or "2 clients". By default, the plural adds an s."""
    plural = plural or f"{singular}s"
    return _catalogue(current_language()).ngettext(COUNT + singular, COUNT + plural, count).format(n=count)


@cache
def _catalogue(language: str) -> NullTranslations:
    """Return a language's translations, compiled from its .po file on first use. Missing texts stay English."""
    if language == ENGLISH:
        return NullTranslations()

    from babel.messages.mofile import write_mo
    from babel.messages.pofile import read_po

    locale = language.replace("-", "_")
    compiled = BytesIO()
    with (LOCALE / locale / "LC_MESSAGES" / "messages.po").open("rb") as file:
        write_mo(compiled, read_po(file, locale=locale))
    compiled.seek(0)
    return GNUTranslations(compiled)


class TranslatedLabels(Mapping[str, tuple[str, str]]):
    """A table of labels and tones that is translated on access; `table` has the English texts."""

    def __init__(self, table: Mapping[str, tuple[str, str]]) -> None:
        self.table = table

    def __getitem__(self, key: str) -> tuple[str, str]:
        label, tone = self.table[key]
        return _(label), tone

    def __iter__(self) -> Iterator[str]:
        return iter(self.table)

    def __len__(self) -> int:
        return len(self.table)
