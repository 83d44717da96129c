"""The encoding of a text file that a user has saved."""

import re
from collections.abc import Sequence

UNICODE = ("ascii", "utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be")
# Those in which Windows and Excel save text. Each further one makes mistakes more likely.
CODE_PAGES = (
    *("cp1252", "iso8859-1"),  # Western European
    *("cp1250", "cp1251", "cp1253", "cp1254"),  # Central European, Cyrillic, Greek and Turkish
    *("cp1255", "cp1256"),  # Hebrew and Arabic
    *("cp932", "cp949", "cp950", "gb18030"),  # Japanese, Korean, and both kinds of Chinese
)
# Cells without letters say nothing about the language, and among many of them `Größe` would be taken for Chinese.
_NUMBER_CELLS = re.compile(rb"(?<![^\n\t,;])[\t\n\r -@]*[\n\t,;]")


def detect_encoding(content: bytes, candidates: Sequence[str]) -> str | None:
    """Return the candidate that fits best; None if the bytes are no text in any of them."""
    import chardet

    name = chardet.detect(
        _NUMBER_CELLS.sub(b"", content),
        include_encodings=candidates,
        max_bytes=len(content) + 1,
        compat_names=False,
        no_match_encoding=None,
    )["encoding"]
    return "utf-8" if name == "ascii" else name  # the bytes may be only the start of a file
