"""Numbers survive an import, and the remedies for a table need no settings that a task lacks."""

from pathlib import Path
from typing import Any

import openpyxl
import pytest

from murmur.tasks.dicom.importing import ImportResult, import_export
from murmur.tasks.images import Images

from .dicom_files import radiograph, save
from .scans import picture

NUMBER = {"outcome": "number", "range": [-2000, 2000], "size": 8, "test_share": 0}


def import_labels(folder: Path, labels: list[Any]) -> ImportResult:
    book: Any = openpyxl.Workbook()
    book.active.append(["MRN", "label"])
    for number, label in enumerate(labels):
        book.active.append([f"P{number}", label])
        save(folder / "export", [radiograph(f"P{number}")])
    book.save(folder / "labels.xlsx")
    return import_export(folder / "export", folder / "labels.xlsx", folder / "out")


def numbers_of(task: Images) -> list[float]:
    return [1000 * target for (target,) in task.examples("train")[1]]


@pytest.mark.parametrize("labels", [[1.125, 2.375, 3], [-999.999, 1125], [0.125, 1e-7, 1234.567]])
def test_the_numbers_of_a_workbook_are_read_back_after_an_import(tmp_path: Path, labels: list[float]):
    assert not import_labels(tmp_path, labels).report.notes
    assert numbers_of(Images(table=str(tmp_path / "out" / "cases.csv"), **NUMBER)) == pytest.approx(labels)


def test_a_class_keeps_its_name_after_an_import(tmp_path: Path):
    import_labels(tmp_path, [1.125, 2.375])
    task = Images(table=str(tmp_path / "out" / "cases.csv"), classes=[2.375, 1.125], size=8, test_share=0)
    assert task.labels("train") == [1, 0]


def test_ambiguous_text_among_the_numbers_of_a_workbook_is_noted(tmp_path: Path):
    (note,) = import_labels(tmp_path, [2.5, "1,125"]).report.notes
    assert "label has the text 1,125 among numbers" in note


def task_with(folder: Path, label: str) -> Images:
    files = [picture(folder / f"{n}.png", n).name for n in range(2)]
    (folder / "a.csv").write_text(f"file;label;ward\n{files[0]};7;хирургия\n{files[1]};{label};a\n")
    return Images(table=str(folder / "a.csv"), ignore=["ward"], **NUMBER)


@pytest.mark.parametrize(
    ("label", "remedy", "corrected", "expected"),
    [
        ("1.125", "add a fourth decimal", "1.1250", [7, 1.125]),
        ("1,125", "add a fourth decimal", "1,1250", [7, 1.125]),
        ("1,125", "remove the thousands separators", "1125", [7, 1125]),
        ("55%", "without the percent sign", "55", [7, 55]),
        ("61Y", "correct it", "61", [7, 61]),
        ("-", "empty the cell", "", [7]),
    ],
)
def test_a_refused_table_is_read_after_the_remedy_which_names_no_setting(
    tmp_path: Path, label: str, remedy: str, corrected: str, expected: list[float]
):
    line = next(task_with(tmp_path, label).findings(False))
    assert line.level == "red" and remedy in line.said and " = " not in line.said
    assert numbers_of(task_with(tmp_path, corrected)) == pytest.approx(expected)
