"""The same table, saved in many formats, is read as the same values."""

from pathlib import Path

import pytest

from murmur.protocol.errors import OperatorError
from murmur.tables.read import Format, Table, read_table

PLAIN = "age,ward,crp\n61,surgery,1.5\n47,medicine,20.25\n70,surgery,3.5\n"
ROWS = [["61", "surgery", "1.5"], ["47", "medicine", "20.25"], ["70", "surgery", "3.5"]]
NAMES = ["age", "ward", "crp"]


def read(tmp_path: Path, text: str | bytes, names: list[str] = NAMES, **told: str) -> Table:
    path = tmp_path / "t.csv"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return read_table(path, names, Format(**told))


def cells(table: Table) -> list[list[str]]:
    return [list(row) for row in zip(*table.columns.values(), strict=True)]


@pytest.mark.parametrize(
    "text",
    [
        PLAIN.replace(",", ";"),
        PLAIN.replace(",", "\t"),
        PLAIN.replace(",", "|"),
        PLAIN.replace(",", " "),
        "sep=;\n" + PLAIN.replace(",", ";"),
        PLAIN.replace("\n", "\r\n"),
        PLAIN.replace("\n", "\r"),
        PLAIN.encode("utf-8-sig"),
        PLAIN.encode("utf-16"),
        PLAIN.encode("utf-16-le"),
        "Ward B; last quarter\n\n" + PLAIN,
        PLAIN.replace("age,ward,crp", ' Age ,"WARD",Crp'),
        PLAIN.replace("\n", "\n,,\n"),
        PLAIN.replace("\n", ",\n"),
        '"age","ward","crp"\n"1","61","surgery",1.5\n"2","47","medicine",20.25\n"3","70","surgery",3.5\n',
        "id,crp,ward,age\n1,1.5,surgery,61\n2,20.25,medicine,47\n3,3.5,surgery,70\n",
    ],
    ids="; tab | space sep= crlf cr bom utf16 utf16-no-bom title header empty-rows trailing R order".split(),  # noqa: SIM905
)
def test_dialects_of_csv_are_read_alike(tmp_path: Path, text: str | bytes):
    assert cells(read(tmp_path, text)) == ROWS


def test_cells_with_separators_quotes_and_line_breaks_stay_whole(tmp_path: Path):
    table = read(tmp_path, 'age,ward,crp\n61,"a, ""b""\nc",1\n47,d,2\n')
    assert table.columns["ward"] == ['a, "b"\nc', "d"]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("age,station,crp\n61,a,1\n", "no column 'ward'; it has age, station, crp"),
        (PLAIN + PLAIN, "row 5 repeats the column names"),
        (PLAIN + "50,surgery,1,5\n", "row 5 has 4 cells, the header 3"),
        (PLAIN + "50,surgery\n", "row 5 has 2 cells, the header 3"),
        ("age,ward,ward,crp\n1,a,b,2\n", "2 columns called 'ward'"),
        ('age,ward,crp\n61,"a,1\n47,b,2\n70,"c",3\n', "quotation mark"),
        ("age,ward,crp\n", "no rows"),
        (" \n", "is empty"),
        ("age,ward,crp\n61,Köln,1\n47,Zürich,2\n".encode() + "50,Köln,3\n".encode("cp1252"), "line 4"),
        (b"age,ward,crp\n\0\0\0\1", "not a text file"),
        (b"age,ward,crp\n61,K\xc3\x83\xc2\x83ln,1\n", "line 2 has control characters"),
    ],
)
def test_what_is_doubtful_is_refused_with_its_place(tmp_path: Path, text: str | bytes, said: str):
    with pytest.raises(OperatorError, match=said):
        read(tmp_path, text)


def test_single_quotation_marks_are_not_part_of_the_values(tmp_path: Path):
    text = "'age','ward','crp'\n'61','surgery','1.5'\n'47','medicine','20.25'\n'70','surgery','3.5'\n"
    assert cells(read(tmp_path, text)) == ROWS
    names = [["61", "d'Arc", "1"], ["47", "'s Hertog", "2"]]
    assert cells(read(tmp_path, "age,ward,crp\n" + "\n".join(map(",".join, names)))) == names


def test_rows_above_the_names_are_reported(tmp_path: Path):
    assert read(tmp_path, "a,b,c\n1,2,3\n" + PLAIN).notes == ["2 rows above the column names left out"]


@pytest.mark.parametrize(
    ("encoding", "wards"),
    [
        ("cp1252", ["Chirurgie Köln", "Gynäkologie", "Hämatologie Süd"]),
        ("cp1252", ["São João", "Conceição", "urgência"]),
        ("cp1250", ["Łódź", "Gdańsk", "oddział wewnętrzny"]),
        ("cp1250", ["Plzeň", "dětské oddělení", "Břeclav"]),
        ("cp1254", ["İzmir", "kadın doğum", "Muş"]),
        ("cp1251", ["хирургия", "терапия", "неврология"]),
        ("gb18030", ["外科", "内科", "妇产科"]),
    ],
)
def test_a_table_in_a_code_page_of_windows_is_read_and_says_which(tmp_path: Path, encoding: str, wards: list[str]):
    text = "age,ward,crp\r\n" + "".join(f"{age},{ward},1\r\n" for age in range(90) for ward in wards)
    table = read(tmp_path, text.encode(encoding))
    assert table.columns["ward"] == wards * 90
    assert text.encode(encoding).decode(table.described.partition(",")[0]) == text


@pytest.mark.parametrize(
    ("encoding", "header"),
    [
        ("cp1252", "Alter;Größe;Gewicht"),
        ("cp1252", "âge;durée;décès"),
        ("cp1250", "cena;ilość_łazienek;wiek"),
        ("cp1254", "Yıl;Toplam Satış Adedi;Dönem"),
        ("cp932", "年齢;性別;体重"),
    ],
)
def test_a_table_of_numbers_keeps_the_accents_of_its_header(tmp_path: Path, encoding: str, header: str):
    path = tmp_path / "table.csv"
    path.write_text(header + "".join(f"\n{row};{row / 8};{row % 7}" for row in range(200)), encoding=encoding)
    assert [*read_table(path, ()).columns] == header.split(";")


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
def test_the_first_accent_may_come_late(tmp_path: Path, encoding: str):
    text = "age,ward,crp\n" + "61,surgery,1\n" * 30_000 + "47,Köln,2\n"
    assert read(tmp_path, text.encode(encoding)).columns["ward"][-1] == "Köln"


def test_a_stated_encoding_is_used(tmp_path: Path):
    text = "age,ward,crp\n61,Gdańsk Śródmieście,1\n".encode("iso8859-2")
    assert read(tmp_path, text, encoding="iso8859-2").columns["ward"] == ["Gdańsk Śródmieście"]


@pytest.mark.parametrize("separator", [", ", "; ", " | ", ",", ";", "\t"])
@pytest.mark.parametrize("note", ["first visit", "first visit of four"])
def test_spaces_in_a_text_do_not_separate_cells(tmp_path: Path, separator: str, note: str):
    rows = [["patient", "age", "note"], *([f"A{number}", "63", note] for number in range(30))]
    table = read(tmp_path, "\n".join(map(separator.join, rows)), names=[])
    assert [[cell.strip() for cell in row] for row in ([*table.columns], *cells(table))] == rows


@pytest.mark.parametrize("cell", ["1,5", '"Smith, Ada"'])
def test_spaces_separate_cells_that_have_commas(tmp_path: Path, cell: str):
    table = read(tmp_path, "id age value\n" + "".join(f"{number} 63 {cell}\n" for number in range(30)), names=[])
    assert table.columns["value"] == [cell.strip('"')] * 30


def test_rows_are_numbered_as_spreadsheets_show_them(tmp_path: Path):
    table = read(tmp_path, "Patients\n\n" + PLAIN.replace("\n47", "\n,,\n47"))
    assert (table.header, table.rows, table.notes) == (3, [4, 6, 7], ["1 empty row was left out"])


def test_a_row_of_units_is_not_a_patient(tmp_path: Path):
    table = read(tmp_path, PLAIN.replace("crp\n", "crp\nyears,,[mg/L]\n"))
    assert cells(table) == ROWS
    assert table.units == {"age": "years", "crp": "mg/L"}


def test_without_names_all_columns_are_read(tmp_path: Path):
    assert [*read(tmp_path, "Title\n" + PLAIN.replace(",", ";"), []).columns] == NAMES
    assert [*read(tmp_path, "1,5;2\n3,5;4\n", []).columns] == ["1", "2"]


class TestWorkbooks:
    @pytest.fixture
    def book(self, tmp_path: Path) -> Path:
        from datetime import datetime

        from openpyxl import Workbook

        book = Workbook()
        notes, sheet = book.active, book.create_sheet("Patients")
        assert notes is not None
        notes.append(["About this table"])
        sheet["B3"], sheet["C3"], sheet["D3"] = "age", "crp", "admitted"
        for row, values in enumerate([(61, 1.125, datetime(2024, 2, 1)), (47, "=1+1", None)], 4):
            sheet[f"B{row}"], sheet[f"C{row}"], sheet[f"D{row}"] = values
        sheet["D5"] = "#N/A"
        sheet["D5"].data_type = "e"
        book.save(tmp_path / "p.xlsx")
        return tmp_path / "p.xlsx"

    def test_the_sheet_with_the_names_is_read(self, book: Path):
        table = read_table(book, ["age", "admitted"])
        assert table.columns == {"age": ["61", "47"], "admitted": ["2024-02-01", "#N/A"]}
        assert table.rows == [4, 5]

    def test_without_names_sheets_with_notes_are_passed_over(self, book: Path):
        assert [*read_table(book).columns] == ["column 1", "age", "crp", "admitted"]

    def test_a_formula_that_was_never_calculated_is_not_empty(self, book: Path):
        assert read_table(book, ["crp"]).columns == {"crp": ["1.125", "#NOT CALCULATED"]}

    def test_two_sheets_with_the_names_need_a_choice(self, book: Path):
        from openpyxl import load_workbook

        both = load_workbook(book)
        both.copy_worksheet(both["Patients"])
        both.save(book)
        with pytest.raises(OperatorError, match="sheet 'Patients', sheet 'Patients Copy'"):
            read_table(book, ["age"])
        assert len(read_table(book, ["age"], Format(sheet="Patients"))) == 2
        with pytest.raises(OperatorError, match="no sheet 'x'"):
            read_table(book, ["age"], Format(sheet="x"))


def test_a_stray_cell_after_the_last_column_is_left_out_and_named(tmp_path: Path):
    table = read(tmp_path, "age,chol,\n40,200,\n41,201,0\n42,202,\n", [])
    assert table.columns == {"age": ["40", "41", "42"], "chol": ["200", "201", "202"]}
    assert table.notes == ["cells after the last named column were left out: row 3"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("age,chol\n40,200,\n41,201,0\n42,202,\n", "row 3 has 3 cells"),
        ("age,chol\n40,200,1\n40,201,0\n42,202,1\n", "row 2 has 3 cells"),
        ("age,chol,\n40,200,1\n41,201,0\n42,202,1\n", "more columns than its 2 names"),
    ],
)
def test_a_further_cell_is_not_taken_for_a_row_name_without_evidence(tmp_path: Path, text: str, message: str):
    with pytest.raises(OperatorError, match=message):
        read(tmp_path, text, ["age", "chol"])


def test_punctuation_of_windows_that_was_once_read_as_latin_1_is_restored(tmp_path: Path):
    (tmp_path / "a.csv").write_text("age,note\n61,\x93it\x92s fine\x94\n", encoding="utf-8")
    assert read_table(tmp_path / "a.csv", ["note"]).columns == {"note": ["“it’s fine”"]}


@pytest.mark.parametrize(("last_row", "rows"), [("Total;;1127", 3), ("Total;Paris;1127", 4)])
def test_a_total_below_names_is_known_by_its_empty_cells(tmp_path: Path, last_row: str, rows: int):
    path = tmp_path / "table.csv"
    path.write_text(f"code;name;towns\nTN;Trento;177\nRM;Roma;121\nBA;Bari;41\n{last_row}\n")
    assert len(read_table(path, ())) == rows
