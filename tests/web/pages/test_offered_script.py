"""An uploaded script becomes the offer that `murmur run start --offer` would make of it."""

import pytest

from murmur.protocol.errors import OperatorError
from murmur.web.pages.offered_script import offer_of_upload

SCRIPT = b"import murmur\nimport net\nfor epoch in murmur.epochs(range(2), net.model):\n    pass\n"


def test_the_script_is_the_file_that_no_other_imports_whatever_editor_has_saved_it():
    clean = offer_of_upload("t", {"net.py": b"model = 1\n", "train.py": SCRIPT})
    from_windows = b"\xef\xbb\xbf" + SCRIPT.replace(b"\n", b"\r\n")
    assert clean.reference == "train.py:__main__"
    assert offer_of_upload("t", {"train.py": from_windows, "net.py": b"model = 1\r\n"}).sha256 == clean.sha256


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"train.py": b"print(1)"}, "murmur.epochs or murmur.join"),
        ({"train.py": SCRIPT + b"def"}, "train.py is not valid Python"),
        ({"train.py": SCRIPT.decode().encode("utf-16")}, "not text in UTF-8"),
        ({"train.py": SCRIPT, "other.py": SCRIPT}, "Upload one script"),
        ({"train (1).py": SCRIPT}, "Rename train"),
        ({"train.py": SCRIPT, "../x.json": b""}, "can't be offered"),
    ],
)
def test_other_files_get_a_message_that_names_the_cause(files: dict[str, bytes], message: str):
    with pytest.raises(OperatorError, match=message):
        offer_of_upload("t", files)
