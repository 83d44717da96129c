"""Which names accounts may have."""

import pytest

from murmur.protocol.errors import BadRequest
from murmur.protocol.views.account_names import account_name


@pytest.mark.parametrize(
    ("typed", "stored"),
    [
        ("nora", "nora"),
        ("Nora Møller", "Nora Møller"),
        ("  Nora \t Møller\n", "Nora Møller"),
        ("Jose\u0301", "José"),  # as macOS writes it
        ("ｎｏｒａ", "nora"),
        ("李娜", "李娜"),
        ("j.doe@clinic.example", "j.doe@clinic.example"),
        ("x" * 64, "x" * 64),
    ],
)
def test_a_name_has_one_spelling(typed: str, stored: str):
    assert account_name(typed) == stored == account_name(stored)


@pytest.mark.parametrize(
    "typed",
    [
        "",
        "  ",
        "x" * 65,
        "a/b",
        "a\\b",
        "..",
        "\x1b[2Knora",
        "no\x00ra",
        "\u202enora",
        "zero\u200bwidth",
        "half \ud800",
    ],
)
def test_a_name_that_cannot_be_shown_or_addressed_is_refused(typed: str):
    with pytest.raises(BadRequest, match="1 to 64 printable characters and no slashes"):
        account_name(typed)


@pytest.mark.parametrize(
    "typed", ["operator", "Operator", " coordinator ", "simulation", "simulator", "nobody", "ＯＰＥＲＡＴＯＲ"]
)
def test_names_that_the_audit_log_uses_for_murmur_are_reserved(typed: str):
    with pytest.raises(BadRequest, match="is reserved"):
        account_name(typed)
