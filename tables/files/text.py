"""Decodes text files from any program."""

from __future__ import annotations

import re

from murmur.protocol.errors import OperatorError

_C1 = re.compile("[\x80-\x9f]")  # control characters that no program writes on purpose


def decode(data: bytes, encoding: str = "") -> tuple[str, str]:
    """A file's text and the name of its encoding. encoding: the one to use; empty: found from the bytes.

    Raises OperatorError, with the line, for text in which two encodings are mixed or whose encoding is ambiguous.
    """
    name = encoding or _encoding(data)
    try:
        text = data.decode(name)
    except LookupError:
        raise OperatorError(f"unknown encoding {name!r}; examples: utf-8, cp1252, gb18030") from None
    except UnicodeDecodeError as error:
        line = _line(data, error.start)
        raise OperatorError(f"line {line} has bytes that are not {name}: save the file as UTF-8") from None
    if found := _C1.search(text):
        line = text.count("\n", 0, found.start()) + 1
        raise OperatorError(
            f"line {line} has control characters, so the text was once saved in a wrong encoding: export it again"
        )
    return text.removeprefix("\ufeff"), name


def _encoding(data: bytes) -> str:
    if data.startswith((b"\xff\xfe", b"\xfe\xff")):
        return "utf-16"
    if data.startswith(b"\xef\xbb\xbf"):
        return "utf-8"
    sample = data[:400]
    for name, zeros in (("utf-16-le", sample[1::2]), ("utf-16-be", sample[::2])):
        if len(sample) > 3 and zeros.count(0) > 0.7 * len(zeros):
            return name
    if b"\0" in data:
        raise OperatorError("this is not a text file: it contains zero bytes")
    try:
        data.decode("utf-8")
    except UnicodeDecodeError as error:
        return _one_byte_encoding(data, error.start)
    return "utf-8"


def _one_byte_encoding(data: bytes, at: int) -> str:
    """Windows-1252, where accented letters stand between plain ones; raises OperatorError for other alphabets."""
    runs = re.findall(rb"[\x80-\xff]+", data)
    whole = sum(1 for run in runs if _is_utf8(run))
    if whole > len(runs) / 2:
        raise OperatorError(
            f"line {_line(data, at)} has bytes that are not UTF-8, unlike the rest: were two files joined? Save it "
            "as UTF-8"
        )
    if sum(len(run) > 1 for run in runs) > len(runs) / 2:
        raise OperatorError(
            f"line {_line(data, at)} has letters in an unknown encoding: save the file as UTF-8, or name "
            'the encoding, for example encoding = "gb18030" or "cp1251"'
        )
    return "cp1252"


def _is_utf8(run: bytes) -> bool:
    try:
        run.decode("utf-8")
    except UnicodeDecodeError:
        return False
    return True


def _line(data: bytes, at: int) -> int:
    return data.count(b"\n", 0, at) + 1
