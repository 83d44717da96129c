"""Files as hospitals have them: formatted workbooks, labelled files, dictionaries, and files beyond the limits."""

import json
import sqlite3
import struct
import zipfile
from contextlib import closing
from pathlib import Path

import openpyxl
import pyreadstat
import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml
from murmur.tables.calculations import calculated_range
from murmur.tables.check import check_site, check_table
from murmur.tables.columns import Column
from murmur.tables.dictionaries import import_dictionary
from murmur.tables.files import limits
from murmur.tables.read import Format, Table, read_table
from murmur.tables.study import Mapping, Study, load_study
from murmur.tables.suggest import propose
from murmur.tables.values import convert

from ..command import murmur

REDCAP = """field_name,field_type,field_label,select_choices_or_calculations,field_note,\
text_validation_type_or_show_slider_number,text_validation_min,text_validation_max,identifier
"""
LABELLED = Path(__file__).parent / "patients.sav"  # sex: 1 female, 2 male; weight: 999 is missing


def test_a_workbook_is_read_as_it_is_shown(tmp_path: Path):
    book = openpyxl.Workbook()
    sheet = book.active
    for row in (["age", "ef", "rate"], [50, 0.55, 5], [None, 0.07, 6], [61, 0.6, 7], ["=AVERAGE(A2:A4)", "all"]):
        sheet.append(row)
    for row in (2, 3, 4):
        sheet.cell(row, 2).number_format, sheet.cell(row, 3).number_format = "0%", '0"%"'
    sheet.merge_cells("A2:A3")
    sheet.row_dimensions[4].hidden = True
    book.save(tmp_path / "named.xls")
    table = read_table(tmp_path / "named.xls")
    assert table.columns == {"age": ["50", "50", "61"], "ef": ["55%", "7%", "60%"], "rate": ["5", "6", "7"]}
    assert [note.split(":")[0] for note in table.notes] == [
        "1 merged ranges",
        "1 hidden rows are included, the first is row 4",
        "row 5 summarizes the rows above",
    ]


def write_xlsb(path: Path) -> Path:
    """The same sheet as in formats.xls."""

    def record(kind: int, *fields: bytes | str | int) -> bytes:
        data = b"".join(
            struct.pack("<I", len(one)) + one.encode("utf-16-le") if isinstance(one, str)
            else struct.pack("<I", one) if isinstance(one, int) else one
            for one in fields
        )  # fmt: skip
        return bytes([kind] if kind < 128 else [kind & 127 | 128, kind >> 7]) + bytes([len(data)]) + data

    def row(number: int, flags: int, *cells: bytes) -> bytes:
        return record(0, number, 0, flags << 24, 0, b"\0") + b"".join(cells)

    def number(column: int, style: int, value: float) -> bytes:
        return record(5, column, style, struct.pack("<d", value))

    styles = [record(615, 1), record(44, b"\xa4\0", '0"%"'), record(626, 1), record(47, 9 << 16, 0, 0, 0)]
    styles += [record(617, 3), *(record(47, code << 16, 0, 0, 0) for code in (0, 9, 164))]
    sheet = [
        record(148, 0, 2, 0, 1) + record(145),
        row(0, 0, record(6, 0, 0, "fev"), record(6, 1, 0, "rate")),
        row(1, 0, number(0, 1, 1.05), number(1, 2, 5)),
        row(2, 0x10, number(0, 1, 0.55), record(3, 1, 0, b"\x07")) + record(146),
    ]
    links = '<Relationships><Relationship Id="r1" Type="a/worksheet" Target="worksheets/s.bin"/></Relationships>'
    with zipfile.ZipFile(path, "w") as file:
        file.writestr(
            "_rels/.rels", links.replace("a/worksheet", "a/officeDocument").replace("worksheets/s", "xl/workbook")
        )
        file.writestr("xl/_rels/workbook.bin.rels", links)
        file.writestr("xl/workbook.bin", record(156, 0, 1, "r1", "a") + record(144) + record(157) + record(132))
        file.writestr("xl/styles.bin", b"".join(styles))
        file.writestr("xl/worksheets/s.bin", b"".join(sheet))
    return path


def test_binary_workbooks_are_read_as_they_are_shown(tmp_path: Path):
    for path in (LABELLED.with_name("formats.xls"), write_xlsb(tmp_path / "t.xlsb")):
        table = read_table(path)
        assert table.columns == {"fev": ["105%", "55%"], "rate": ["5", "#DIV/0!"]}
        assert table.notes[0].startswith("1 hidden rows are included, the first is row 3")
        (tmp_path / "cut").write_bytes(path.read_bytes()[:600])
        with pytest.raises(OperatorError, match="can't be read"):
            read_table(tmp_path / "cut")


def test_errors_and_percentages_of_an_opendocument_file(tmp_path: Path):
    cells = (
        'office:value-type="string"><text:p>ef</text:p>',
        'office:value-type="percentage" office:value="0.55"><text:p>55%</text:p>',
        'office:value-type="string" office:string-value="" calcext:value-type="error"><text:p>#DIV/0!</text:p>',
        'office:value-type="float" office:value="3"><text:p>3</text:p>',
    )
    rows = "".join(f"<table:table-row><table:table-cell {cell}</table:table-cell></table:table-row>" for cell in cells)
    with zipfile.ZipFile(tmp_path / "t.ods", "w") as file:
        file.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        file.writestr("META-INF/manifest.xml", "<manifest/>")
        file.writestr("content.xml", f'<a><table:table table:name="a">{rows}</table:table></a>')
    assert read_table(tmp_path / "t.ods").columns == {"ef": ["55%", "#DIV/0!", "3"]}


@pytest.mark.parametrize(
    ("text", "rows"),
    [
        ("id,age\n1,50\n2,60\n3,70\nMean,60\nSD,10\n", 3),
        ("knee,age\nPartial,50\nPartial,60\nNone,70\nTotal,60\n", 4),
        ("knee,age\nPartial,50\nNone,70\nTotal,60\n", 3),
        ('id,age,sex,note\n1,50,f,"Seen.\nOn aspirin, ramipril, statin, insulin"\n2,60,m,\n', 2),
    ],
)
def test_only_summaries_are_left_out(tmp_path: Path, text: str, rows: int):
    (tmp_path / "t.csv").write_text(text)
    assert len(read_table(tmp_path / "t.csv")) == rows


def test_a_parquet_files_path_is_not_a_pattern_and_its_floats_keep_their_digits(tmp_path: Path):
    import duckdb

    (folder := tmp_path / "weight=2").mkdir()
    with duckdb.connect() as connection:
        for name, weight in (("t1", 60), ("t[1]", 99.9)):
            connection.execute(f"COPY (SELECT {weight}::FLOAT AS weight) TO '{tmp_path}/new' (FORMAT parquet)")
            (tmp_path / "new").rename(folder / name)
    assert read_table(folder / "t[1]").columns == {"weight": ["99.9"]}


def test_a_query_is_sent_as_it_is(tmp_path: Path):
    with closing(sqlite3.connect(tmp_path / "t.db")):
        table = read_table(f"sqlite:///{tmp_path}/t.db", (), Format(query="SELECT '%:test' AS code"))
    assert table.columns == {"code": ["%:test"]}


def test_a_files_own_labels_and_missing_values_count():
    sex = {"categories": [1, 2], "labels": {"1": "Male", "2": "Female"}}
    study = Study.model_validate({"name": "s", "columns": {"sex": sex, "weight": {}}})
    mapping = Mapping(table=str(LABELLED))
    sex, weight = check_site(mapping, study)[1]
    assert sex.level == "red" and "in the file, 1 means 'female'" in sex.message
    assert weight.values == [61.5, None, 80]
    proposed = mapping.model_copy(update={"columns": propose(study, mapping)[2].columns})
    assert check_site(proposed, study)[1][0].values == ["2", "1", "1"]


def test_a_dictionary_is_proposed_from_a_table(tmp_path: Path):
    assert import_dictionary(LABELLED).columns == {
        "sex": Column(type="category", categories=("1", "2"), labels={"1": "female", "2": "male"}),
        "weight": Column(unit="kg", range=(0, 1000), label="Weight (kg)", missing=("999",)),
    }
    rows = [f"{n},P{n},{40 + n},{'yes' if n % 2 else 'no'},{'ab'[n % 2]},2024-01-1{n},text {n}" for n in range(6)]
    (tmp_path / "t.csv").write_text("\n".join(["patient_id,name,age,ill,arm,seen,note", *rows]))
    imported = import_dictionary(tmp_path / "t.csv")
    assert [column.type for column in imported.columns.values()] == ["text", "whole", "yes/no", "category", "date"]
    assert (imported.person, [*imported.left_out]) == ("patient_id", ["name", "note"])


def test_missing_codes_are_proposed_unless_they_lie_among_the_values(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    data, about = pyreadstat.read_sav(LABELLED, output_format="dict", user_missing=True)
    data["weight"][0], data["weight"][2] = 600.0, 4000.0
    monkeypatch.setattr(pyreadstat, "read_sav", lambda *_, **__: (data, about))
    imported = import_dictionary(LABELLED)
    assert imported.columns["weight"].missing == () and 'set missing = ["999"] in the map.toml' in imported.notes[-1]


@pytest.mark.parametrize(
    ("label", "source", "level"),
    [
        ("Not stated", {}, "yellow"),
        ("Not stated", {"confirmed": True}, "yellow"),
        ("Not stated", {"missing": [99]}, "green"),
        ("Not stated", {"values": {"99": 99}}, "green"),
        ("99 or older", {}, "yellow"),
        ("99 or older", {"confirmed": True}, "green"),
    ],
)
def test_a_labelled_number_is_yellow(label: str, source: dict[str, object], level: str):
    table = Table(columns={"age": ["50", "99", "61"]}, rows=[2, 3, 4], described="", labels={"age": {"99": label}})
    study = Study(name="s", columns={"age": Column(type="whole")})
    (age,) = check_table(table, study, Mapping.model_validate({"columns": {"age": source}}))
    assert age.level == level and (level == "green" or f"99 is {label!r} (1 rows): set missing" in age.message)


def test_a_proposal_names_what_may_be_missing_or_a_category(tmp_path: Path):
    (tmp_path / "t.csv").write_text("age,region\n" + "50,EUR\n60,APAC\n70,NA\n" * 2)
    assert "region: 'NA' (2 of 6 rows) is taken as missing" in import_dictionary(tmp_path / "t.csv").notes[-1]
    (tmp_path / "d.csv").write_text(REDCAP + 'race,radio,R,"1, A | 2, Missing teeth | 6, Missing",,,,,\n')
    (note,) = import_dictionary(tmp_path / "d.csv").notes
    assert note.startswith("race: does 6 = 'Missing' mean not known?")


def test_redcaps_record_id_sliders_and_negative_codes(tmp_path: Path):
    fields = 'record_id,text,ID,,,,,,\npain,slider,<b>Rate</b> <50 or >120,,,,,,\nh,checkbox,H,"1, A | -1, B",,,,,\n'
    (tmp_path / "d.csv").write_text(REDCAP + fields)
    imported = import_dictionary(tmp_path / "d.csv")
    assert (imported.person, [*imported.columns]) == ("record_id", ["record_id", "pain", "h___1", "h____1"])
    assert imported.columns["pain"] == Column(range=(0, 100), label="Rate <50 or >120")


@pytest.mark.parametrize(
    ("formula", "limits"),
    [
        ("round([kg] * 10000 / ([cm]^2), 1)", (7, 200)),
        ("sum([kg], -[cm], [h(1)])", (-200, 201)),
        ("IF([kg] = '' or [cm] <> 3, '', if([kg] >= 5, 2, 0.5))", (0, 2)),
        ("[kg] / ([cm] - 150)", None),
        ("([cm] - 150)^2", None),
        ("[kg] + [unknown]", None),
        ("datediff([born], 'today', 'y')", None),
        ("9^9^9^9", None),
        pytest.param("(" * 500 + "[kg]", None, id="nested"),
    ],
)
def test_a_calculated_field_gets_a_range_only_if_its_formula_has_one(formula: str, limits: tuple[int, int] | None):
    assert calculated_range(formula, {"kg": (30, 200), "cm": (100, 200), "h___1": (0, 1)}) == limits


def test_a_score_gets_its_range_and_a_script_needs_no_answers(tmp_path: Path):
    fields = 'a,radio,A,"0, No | 3, Often",,,,,\nb,yesno,B,,,,,,\nscore,calc,S,[a] + 2 * [b],,,,,\n'
    (tmp_path / "d.csv").write_text(REDCAP + fields)
    assert murmur("study", "new", tmp_path / "s.toml", "--from", tmp_path / "d.csv").code == 0
    assert load_study(tmp_path / "s.toml").columns["score"].range == (0, 5)


def test_a_data_package_is_read_as_its_specification_says(tmp_path: Path):
    fields = [
        {"name": "patient", "type": "integer"},
        {"name": "weight", "type": "number", "missingValues": [""]},
        {"name": "ill", "type": "boolean", "trueValues": ["1"], "falseValues": ["2"]},
    ]
    (tmp_path / "s.json").write_text(json.dumps({"fields": fields, "missingValues": ["99"], "primaryKey": ["patient"]}))
    (tmp_path / "p.json").write_text(json.dumps({"resources": [{"schema": "s.json"}]}))
    weight, ill = import_dictionary(tmp_path / "p.json").columns.values()
    assert (weight.missing, ill.missing) == ((), ("99",))
    assert convert("ill", ill, ["1", "2.0"], [2, 3]) == ["yes", "no"]
    with pytest.raises(OperatorError, match="'0' is not one of"):
        convert("ill", ill, ["0"], [2])


def test_files_beyond_the_limits_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "wide.csv").write_text("a," * limits.COLUMNS + "b\n1,2\n")
    (tmp_path / "long.csv").write_text("a\n" + "x" * limits.LINE_BYTES)
    book = openpyxl.Workbook()
    book.active["A1"] = book.active["XFD1000000"] = "x"
    book.save(tmp_path / "sparse.xlsx")
    for name, message in (("wide.csv", "20,001 columns"), ("long.csv", "line 2 exceeds"), ("sparse.xlsx", "cells")):
        with pytest.raises(OperatorError, match=message):
            read_table(tmp_path / name)
    monkeypatch.setattr(limits, "FILE_BYTES", 1 << 20)
    with pytest.raises(OperatorError, match="has 8 MB, the limit is 1 MB"):
        read_table(tmp_path / "long.csv")


@pytest.mark.parametrize(
    "text", ["a = " + "[" * 40 + "]" * 40, "a = " + "[" * 5000 + "]" * 5000, "a." * 99 + "b = 1"], ids=len
)
def test_deeply_nested_toml_is_refused(text: str):
    with pytest.raises(ValueError, match="nested more than 32 deep"):
        toml.parse(text)


def test_merged_cells_of_an_xls_file_are_filled():
    table = read_table(LABELLED.with_name("merged.xls"))  # A2:A3 are merged
    assert table.columns == {"ward": ["north", "north", "south"], "age": ["50", "61", "72"]}
