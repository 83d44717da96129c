"""Readable messages for errors in forms, because pydantic's are for programmers."""

import re

from .language import _
from .reasons import translate_reason

NAME_RULE = "Use up to 64 lowercase letters, digits, dots, dashes and underscores, starting with a letter or digit."

# A pattern for each of pydantic's messages, and its replacement. {n} is what the pattern's group has matched.
PYDANTIC_MESSAGES = {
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

# The flags and commands that a study's refusals name, and their labels on a study's page.
STUDY_LABELS = {
    "--by-site": "By site",  # before its prefix
    "--by": "Group by",
    "--columns": "Columns",
    "--event": "Event",
    "--family": "Model",
    "--site-effects": "Site effects",
    "--time": "Follow-up time",
    "--where": "Filter",
    "murmur study release": "New release…",
    "murmur study status": "Sites",
}

# The keys of map.toml and study.toml that messages name, and the labels of their fields.
KEY_LABELS = {
    "from": "In your table",
    "unit": "Unit in your table",
    "times": "Multiply by",
    "decimal": "Decimal mark",
    "date": "Date format",
    "missing": "Codes for missing values",
}


def with_mapping_labels(message: str) -> str:
    """Return a message about a mapping with the form's labels: `unit = 'g' in map.toml` becomes “Unit in…: g”."""

    def to_label(match: re.Match[str]) -> str:
        value = match["value"].strip("…[]").strip("'\"")
        return f"“{': '.join(filter(None, (_(KEY_LABELS[match['key']]), value)))}”"

    value = r"""…|\[[^]]*]|"[^"]*"|'[^']*'"""
    return re.sub(rf"\b(?P<key>{'|'.join(KEY_LABELS)}) = (?P<value>{value})(?: in map\.toml)?", to_label, message)


def with_study_labels(refusal: str) -> str:
    """Return a study's refusal with the page's labels instead of flags and commands.

    For example, --family linear becomes “Model: linear”. The study's name after a command is dropped.
    """
    flag_or_command = "|".join(STUDY_LABELS)
    argument = (
        r"(?<=--family) (?P<family>[a-z-]+)"
        r"|(?:(?<=--where)|(?<=--by)) '(?P<filter>[^']*)'"
        r"|(?<=release) \S+"
        r"|(?<=status) \S+"
    )

    def to_label(match: re.Match[str]) -> str:
        label = STUDY_LABELS[match["name"]]
        parts = filter(None, (_(label), match["family"], match["filter"]))
        return f"“{': '.join(parts)}”"

    refusal = refusal.replace(" in study.toml", " in the dictionary")
    return re.sub(rf"(?<!\S)(?P<name>{flag_or_command})\b(?:{argument})?", to_label, refusal)


def plain_form_error(message: str) -> str:
    """Return a form's error in plain words and in the viewer's language.

    A recipe's own errors name settings and are not translated.
    """
    for pattern, sentence in PYDANTIC_MESSAGES.items():
        if match := re.fullmatch(pattern, message, re.DOTALL):
            return _(sentence, n=match[1]) if match.groups() else _(sentence)
    return translate_reason(message)
