"""The decoding of text files from any program."""

from __future__ import annotations

import re

from murmur.protocol.errors import OperatorError

from ..remedies import SettingNeeded

_C1_CONTROLS = re.compile("[\x80-\x9f]")  # control characters that no program writes on purpose
_WINDOWS_PUNCTUATION = "\x91\x92\x93\x94\x95\x96\x97"  # quotation marks, a bullet and dashes


def decode(content: bytes, encoding: str = "", *, keep_controls: bool = False) -> tuple[str, str]:
    """Return a file's text, without a byte order mark, and the name of its encoding.

    Args:
        content: The file's bytes.
        encoding: The encoding to use. If it is empty, it is detected from the bytes.
        keep_controls: Leave control characters in the text instead of refusing it. `has_controls` finds them.

    Raises:
        OperatorError: The encoding is unknown or ambiguous, or two are mixed. The message names the line, if any.
    """
    name = encoding or _detect_encoding(content)
    try:
        text = _decode_as_windows(content) if keep_controls and name == "cp1252" else content.decode(name)
    except LookupError:
        raise OperatorError(f"unknown encoding {name!r}; examples: utf-8, cp1252, gb18030") from None
    except UnicodeDecodeError as error:
        line = _line_number(content, error.start)
        raise OperatorError(f"line {line} has bytes that are not {name}: save the file as UTF-8") from None

    text = _C1_CONTROLS.sub(_restored_punctuation, text)
    if not keep_controls and (control := _C1_CONTROLS.search(text)):
        line = text.count("\n", 0, control.start()) + 1
        raise OperatorError(
            f"line {line} has control characters, so the text was once saved in a wrong encoding: export it again"
        )
    return text.removeprefix("\ufeff"), name


def has_controls(text: str) -> bool:
    """Return whether a text has control characters that a wrong encoding leaves behind."""
    return bool(_C1_CONTROLS.search(text))


def _decode_as_windows(content: bytes) -> str:
    """Decode Windows-1252. Its five unassigned bytes become control characters, where Python would refuse them."""
    signs = {byte: bytes([byte]).decode("cp1252", "ignore") or chr(byte) for byte in range(0x80, 0xA0)}
    return content.decode("latin-1").translate(signs)


def _restored_punctuation(control: re.Match[str]) -> str:
    """Return the sign of Windows-1252 that was once read as Latin-1, or else the control character itself."""
    text, position = control.string, control.start()
    may_continue_utf8 = not text[position - 1 : position].isascii()
    if control[0] in _WINDOWS_PUNCTUATION and not may_continue_utf8:
        return control[0].encode("latin-1").decode("cp1252")
    return control[0]


def _detect_encoding(content: bytes) -> str:
    """Guess the encoding of a file's bytes: UTF-16, UTF-8 or Windows-1252.

    Raises OperatorError if they seem to be binary, in mixed encodings, or in another alphabet.
    """
    if content.startswith((b"\xff\xfe", b"\xfe\xff")):
        return "utf-16"
    if content.startswith(b"\xef\xbb\xbf"):
        return "utf-8"

    sample = content[:400]
    # In UTF-16 without a byte order mark, every second byte of Latin text is zero.
    for name, high_bytes in (("utf-16-le", sample[1::2]), ("utf-16-be", sample[::2])):
        if len(sample) > 3 and high_bytes.count(0) > 0.7 * len(high_bytes):
            return name
    if b"\0" in content:
        raise OperatorError("this is not a text file: it contains zero bytes")

    try:
        content.decode("utf-8")
    except UnicodeDecodeError as error:
        return _one_byte_encoding(content, error.start)
    return "utf-8"


def _one_byte_encoding(content: bytes, error_offset: int) -> str:
    """Return "cp1252" for text that is not UTF-8, if its accented letters mostly stand alone between ASCII ones.

    Raises OperatorError if most of the text is UTF-8 after all, or seems to be in another alphabet. The message names
    the line of `error_offset`, the first byte that is not UTF-8.
    """
    line = _line_number(content, error_offset)
    non_ascii_runs = re.findall(rb"[\x80-\xff]+", content)

    utf8_runs = sum(_is_utf8(run) for run in non_ascii_runs)
    if utf8_runs > len(non_ascii_runs) / 2:
        raise OperatorError(
            f"line {line} has bytes that are not UTF-8, unlike the rest: were two files joined? Save it as UTF-8"
        )

    long_runs = sum(len(run) > 1 for run in non_ascii_runs)
    if long_runs > len(non_ascii_runs) / 2:
        raise SettingNeeded(
            f"line {line} has letters in an unknown encoding",
            in_mapping='save the file as UTF-8, or name the encoding, for example encoding = "gb18030" or "cp1251"',
            in_file="save the file as UTF-8",
        )
    return "cp1252"


def _is_utf8(run: bytes) -> bool:
    try:
        run.decode("utf-8")
    except UnicodeDecodeError:
        return False
    return True


def _line_number(content: bytes, offset: int) -> int:
    return content.count(b"\n", 0, offset) + 1
