from pathlib import Path

import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_toml_is_read_as_windows_editors_save_it(tmp_path: Path, encoding: str):
    (tmp_path / "a.toml").write_bytes('name = "é"\r\nlist = [\r\n1]\r\n'.encode(encoding))
    assert toml.read(tmp_path / "a.toml", missing="") == {"name": "é", "list": [1]}
    assert toml.parse("\ufeffa = 1") == {"a": 1}


def test_invalid_toml_is_refused_with_its_position(tmp_path: Path):
    (tmp_path / "a.toml").write_text("a = 1\nb =\n")
    with pytest.raises(OperatorError, match=r"a\.toml is not valid TOML.*line 2"):
        toml.read(tmp_path / "a.toml", missing="")


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("b =\xa01".encode(), "line 2.*no-break space"),
        ("b = “x”".encode(), "line 2.*left double quotation mark"),
        ("# Größe".encode("cp1252"), "line 2 has another encoding: save the file as UTF-8"),
    ],
)
def test_a_mistake_that_editors_hide_is_named(tmp_path: Path, line: bytes, cause: str):
    (tmp_path / "a.toml").write_bytes(b"a = 1\n" + line)
    with pytest.raises(OperatorError, match=cause):
        toml.read(tmp_path / "a.toml", missing="")
