"""The decoding of text files from any program."""

import re

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.encodings import CODE_PAGES, UNICODE, detect_encoding

_C1_CONTROLS = re.compile("[\x80-\x9f]")  # control characters that no program writes on purpose
_WINDOWS_PUNCTUATION = "\x91\x92\x93\x94\x95\x96\x97"  # quotation marks, a bullet and dashes


def decode(content: bytes, encoding: str = "", *, keep_controls: bool = False) -> tuple[str, str]:
    """Return a file's text, without a byte order mark, and the name of its encoding.

    Args:
        content: The file's bytes.
        encoding: The encoding to use. If it is empty, it is detected from the bytes.
        keep_controls: Leave control characters in the text instead of refusing it. `has_controls` finds them.

    Raises:
        OperatorError: The bytes are no text, the encoding is unknown, or two are mixed. It names the line, if any.
    """
    name = encoding or detect_encoding(content, (*UNICODE, *CODE_PAGES))
    if name is None:
        raise OperatorError("this is not a text file")
    if not encoding and name in CODE_PAGES:
        _refuse_joined_files(content)

    try:
        text = content.decode(name)
    except LookupError:
        raise OperatorError(f"unknown encoding {name!r}; examples: utf-8, cp1252, gb18030") from None
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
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


def _restored_punctuation(control: re.Match[str]) -> str:
    """Return the sign of Windows-1252 that was once read as Latin-1, or else the control character itself."""
    text, position = control.string, control.start()
    may_continue_utf8 = not text[position - 1 : position].isascii()
    if control[0] in _WINDOWS_PUNCTUATION and not may_continue_utf8:
        return control[0].encode("latin-1").decode("cp1252")
    return control[0]


def _refuse_joined_files(content: bytes) -> None:
    """Refuse a text that is mostly UTF-8. Any one encoding would garble some of its rows."""
    text = content.decode("utf-8", "replace")
    non_ascii_count = len(text) - len(text.encode("ascii", "ignore"))
    if 0 < text.count("\ufffd") < non_ascii_count / 2:
        line = text.count("\n", 0, text.index("\ufffd")) + 1
        raise OperatorError(
            f"line {line} has bytes that are not UTF-8, unlike the rest: were two files joined? Save it as UTF-8"
        )
