from datetime import date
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


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ((True, 1, 1e-05, float("inf")), "[true, 1, 1e-05, inf]"),
        ('é "a"\\\n\x1b\x7f', r'"é \"a\"\\\n\u001b\u007f"'),
        ([{"a.b": {"c": []}, "d": {}}], '[{"a.b" = {c = []}, d = {}}]'),
    ],
)
def test_a_value_is_written_on_one_line(value: object, text: str):
    assert toml.value(value) == text


def test_a_document_has_plain_values_before_tables_and_no_needless_header():
    values = {"tasks": {"my task": {"layers": [{"width": 2}]}}, "rounds": 3, "empty": {}}
    text = toml.document(values)
    assert text == 'rounds = 3\n\n[tasks."my task"]\nlayers = [{width = 2}]\n\n[empty]\n'
    assert toml.parse(text) == values


@pytest.mark.parametrize("value", [None, date(2020, 1, 2)])
def test_a_type_that_settings_do_not_have_is_refused(value: object):
    with pytest.raises(OperatorError, match="TOML cannot hold"):
        toml.value({"a": [value]})
