"""Readable messages for errors in forms, because pydantic's are for programmers."""

from __future__ import annotations

import re

from .language import _
from .reasons import told

NAME_RULE = "Use up to 64 lowercase letters, digits, dots, dashes and underscores, starting with a letter or digit."
# pydantic's message, and its replacement
SAID = {
    r"Input should be greater than or equal to (\S+)": "Enter {n} or more.",
    r"Input should be greater than (\S+)": "Enter a number above {n}.",
    r"Input should be less than or equal to (\S+)": "Enter {n} or less.",
    r"Input should be less than (\S+)": "Enter a number below {n}.",
    r"Input should be a valid integer.*": "Enter a whole number.",
    r"Input should be a (?:valid|finite) number.*": "Enter a number.",
    r"Input should be a valid boolean.*": "Enter true or false.",
    r"Input should be (\d+(?:, \d+)* or \d+|'[^']*'(?:, '[^']*')*(?: or '[^']*')?)": "Choose {n}.",
    r"use up to 64 lowercase .*": NAME_RULE,
    r"String should have at most (\d+) characters?": "Use up to {n} characters.",
    r"Field required": "Required.",
}
# What the refusals of `murmur study` name, and its label on a study's page
STUDY_LABELS = {
    "--columns": "Columns",
    "--event": "Event",
    "--family": "Model",
    "--site-effects": "Site effects",
    "--time": "Follow-up time",
    "--where": "Filter",
    "murmur study release": "New release…",
    "murmur study status": "Sites",
}


def with_study_labels(refusal: str) -> str:
    """A study's refusal with the page's labels instead of flags and commands: “Model: linear” for --family linear."""
    value = r"(?<=--family) ([a-z-]+)|(?<=--where) '([^']*)'|(?<=release) \S+|(?<=status) \S+"
    return re.sub(
        rf"(?<!\S)({'|'.join(STUDY_LABELS)})\b(?:{value})?",
        lambda named: "“{}”".format(": ".join(filter(None, (_(STUDY_LABELS[named[1]]), named[2], named[3])))),
        refusal,
    )


def corrected(said: str) -> str:
    """An error in the viewer's language; a recipe's own errors name settings and are not translated."""
    for shape, sentence in SAID.items():
        if found := re.fullmatch(shape, said, re.DOTALL):
            return _(sentence, n=found[1]) if found.groups() else _(sentence)
    return told(said)
