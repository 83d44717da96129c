"""Finds English texts on a page in another language."""

import re
from html.parser import HTMLParser

SAID = ("aria-label", "title", "placeholder", "alt")  # attributes that are shown or read aloud


class Shown(HTMLParser):
    """The visible and spoken texts of a page, without code and user input."""

    def __init__(self) -> None:
        super().__init__()
        self.texts: list[str] = []
        self._inside: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self._inside.append(tag)
        self.texts += [value or "" for name, value in attrs if name in SAID]
        if tag in ("meta", "link", "input", "br"):
            self._inside.pop()

    def handle_endtag(self, tag: str) -> None:
        while self._inside and self._inside.pop() != tag:
            pass

    def handle_data(self, data: str) -> None:
        if not {"code", "textarea", "script", "option"} & set(self._inside):
            self.texts.append(data)


def shown(html: str) -> list[str]:
    page = Shown()
    page.feed(html)
    return page.texts


NAMES = re.compile(
    r"[0-9a-f]{12,}|([0-9a-f]{4} ?)+$|[0-9a-f]{4} [0-9a-f]{4}"
    r"|heart-[a-z-]+|UTC|[CG]PU|cleveland|hungarian|switzerland|\bva\b|st-mary|old-clinic|north-bay|\bada\b|production|staging"
    r"|accuracy|loss|Murmur|English|SHA-256|TOML|SGD|FedProx|true|false|CSV|fp32|epoch|torch\.optim|<[^>]*>"
    r"|rounds \d+|(cohort|dp|secure|strategy)\.[a-z_.]+ [\w.-]+"  # settings in the labels of runs
    r"|\brhea\b|\bvera\b|nightly export|API|RDP|PLD|distributed|dp\.mode = .local.|（(admin|researcher|viewer)）"
    r"|^(coordinator|operator)$"  # reserved names in the audit log, by which it is filtered
)


def english_in(html: str, names: str = "") -> list[str]:
    """The English texts of a page, except for terms that are the same in all languages. names: more exceptions."""
    same = re.compile(f"{NAMES.pattern}|{names}") if names else NAMES
    return [t.strip() for t in shown(html) if re.search(r"[A-Za-z]{3}", same.sub("", t))]
