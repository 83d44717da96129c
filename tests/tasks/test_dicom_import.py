"""`murmur images import`: from a folder of DICOM files and a spreadsheet to a table of cases."""

import csv
import gzip
import shutil
import tomllib
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import nibabel as nib
import numpy as np
import openpyxl
import pydicom
import pytest
from pydicom import uid

from murmur.protocol.errors import OperatorError
from murmur.tables.read import read_table
from murmur.tasks.dicom import conversion
from murmur.tasks.dicom.importing import ImportResult, import_export
from murmur.tasks.imaging.image_files import read_image

from ..command import murmur
from .dicom_files import COLUMNS, ROWS, assert_same_scan, enhanced, image, make_uid, radiograph, save, scan

EXPORT, SHEET, OUT = Path("export"), Path("labels.csv"), Path("imported")
ONE_ROW = "PatientID,label\nP1,a"


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def run(sheet: str = ONE_ROW, *datasets: Any, **options: Any) -> ImportResult:
    """Add the files to the export, and import it from scratch."""
    save(EXPORT, list(datasets))
    SHEET.write_text(sheet)
    shutil.rmtree(OUT, ignore_errors=True)
    return import_export(EXPORT, SHEET, OUT, **options)


def causes(result: ImportResult, outcome: str = "refused") -> str:
    return "; ".join(sorted({entry.cause for entry in result.report.entries if entry.outcome == outcome}))


def labels(result: ImportResult) -> list[tuple[str, ...]]:
    return sorted((case.person, *case.row.labels) for case in result.cases)


def only_file(result: ImportResult) -> Path:
    assert len(result.cases) == 1, causes(result)
    return OUT / result.cases[0].file


def test_an_untidy_export_and_a_workbook_become_cases_and_everything_else_is_listed():
    first, second = scan("P1", ImageComments="Jane Doe"), scan("P2")
    save(EXPORT / "a/b/c/d/e/f/g 100%", [first[2], second[0], first[0]])
    save(EXPORT / "Müller", [*second[1:], first[3], first[1], first[1], *scan("P3")])
    screenshot = {"SOPClassUID": uid.SecondaryCaptureImageStorage, "ImagePositionPatient": None}
    others = [
        image(series="plan", ImageType=["ORIGINAL", "PRIMARY", "LOCALIZER"]),
        image(series="dose", **screenshot),
        image(series="form", Modality="OT", **screenshot),
        image(series="mask", Modality="SEG"),
    ]
    save(EXPORT, others)
    shutil.copy(Path(pydicom.__file__).parent / "data/test_files/dicomdirtests/DICOMDIR", EXPORT)
    (EXPORT / "viewer.exe").write_bytes(b"MZ" * 100)
    (EXPORT / "more.zip").write_bytes(b"PK" * 100)

    book: Any = openpyxl.Workbook()
    book.active.append(["Read me first"])
    sheet = book.create_sheet("labels")
    for row in (["Our study"], ["Accession No.", "MRN", "label"], ["A-P1", "P1", "a"], [], ["A-P2", "P2", "b"]):
        sheet.append(row)
    sheet.append(["A-P9", "P9", "a"])
    book.save("labels.xlsx")

    done = murmur("images", "import", EXPORT, "--labels", "labels.xlsx")
    assert done.code == 0, done.err
    table = read_table(tomllib.loads(done.out.partition("client.toml:")[2])["tasks"]["images"]["options"]["table"])
    files = table.columns.pop("file")
    assert table.columns == {"person": ["P1", "P2"], "label": ["a", "b"]}
    assert_same_scan(OUT / files[0], first)
    assert_same_scan(OUT / files[1], second)
    assert sorted((OUT / "images").iterdir()) == sorted(OUT / file for file in files)
    assert b"Jane" not in gzip.decompress((OUT / files[0]).read_bytes())

    for text in ("'Accession No.' with the files' AccessionNumber", "row 6 (A-P9)", "1 empty row", "unpack it"):
        assert text in done.out
    report = list(csv.DictReader((OUT / "report.csv").read_text("utf-8-sig").splitlines()))
    outcomes = Counter(line["outcome"] for line in report)
    assert outcomes == {"imported": 2, "skipped": 7, "unmatched": 2, "refused": 1, "note": 1}


def test_cells_stay_unchanged_and_a_later_import_has_the_same_files_and_people():
    sheet = "Patient ID;change;edema;split\nP1;-1,5;+;test\nP2;-2e-3;;train"
    run(sheet, radiograph("P2"))
    earlier = read_table(OUT / "cases.csv").columns
    run(sheet, radiograph("P1"))
    later = read_table(OUT / "cases.csv").columns
    assert later.pop("file")[1:] == earlier["file"]
    assert later == {
        "person": ["P1", "P2"],
        "change": ["-1,5", "-2e-3"],
        "edema": ["+", ""],
        "split": ["test", "train"],
    }


def test_each_radiograph_is_a_case_also_if_an_anonymizer_gave_them_one_uid():
    twin = radiograph(series="other", SeriesDescription="PA")
    twin.SOPInstanceUID, twin.SeriesInstanceUID = radiograph().SOPInstanceUID, radiograph().SeriesInstanceUID
    result = run(ONE_ROW, radiograph(), twin, radiograph(series="LAT"))
    assert {(OUT / case.file).read_bytes() for case in result.cases} == {path.read_bytes() for path in EXPORT.iterdir()}
    assert len(result.cases) == 3 and "several 2D images" in result.report.notes[0]


def test_files_without_a_signature_are_imported():
    slices = scan("P1")
    for path in save(EXPORT, [*slices, radiograph("P2")]):
        dataset = pydicom.dcmread(path)
        dataset.preamble, dataset.file_meta = None, pydicom.FileMetaDataset()
        dataset.save_as(path, implicit_vr=True)
    volume, picture = run(ONE_ROW + "\nP2,b").cases
    assert_same_scan(OUT / volume.file, slices)
    assert read_image(OUT / picture.file).size == (COLUMNS, ROWS)


@pytest.mark.parametrize(
    "tags",
    [
        lambda n: {"ImageOrientationPatient": [0, 1, 0, 0, 0, -1], "ImagePositionPatient": [-2 * n, 5, 7]},
        lambda n: {"ImageOrientationPatient": [1, 0, 0, 0, 0.8, 0.6], "ImagePositionPatient": [0, -3 * n, 4 * n]},
        lambda n: {"ImagePositionPatient": [0, 0, round(0.625 * n, 2)], "InstanceNumber": (3 * n) % 5},
        lambda n: {"RescaleSlope": n / 4, "Modality": "PT"},
        lambda n: {"Exposure": n, "XRayTubeCurrent": 100 * n, "AcquisitionNumber": n // 3},
    ],
    ids=["sagittal", "oblique", "rounded and shuffled", "a slope for each slice", "modulated dose"],
)
def test_voxels_have_the_values_and_places_of_the_pixels(tags: Callable[[int], dict[str, Any]]):
    slices = [image(number, **tags(number)) for number in range(1, 5)]
    assert_same_scan(only_file(run(ONE_ROW, *slices)), slices)


@pytest.mark.release
@pytest.mark.parametrize(("step_mm", "decimals"), [(0.625, 2), (-0.625, 2), (1.25, 1)])
def test_the_errors_of_rounded_positions_do_not_add_up(step_mm: float, decimals: int):
    slices = [image(n, ImagePositionPatient=[0, 0, round(step_mm * n, decimals)]) for n in range(121)]
    assert_same_scan(only_file(run(ONE_ROW, *slices)), slices)


def test_an_enhanced_file_with_all_slices_is_a_scan():
    slices = [image(number, RescaleSlope=number) for number in range(1, 5)]
    assert_same_scan(only_file(run(ONE_ROW, enhanced(slices))), slices)


def test_the_users_defaults_for_dcm2niix_are_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / ".dcm2nii.ini").write_text("isMaximize16BitRange=1\n")
    nifti: Any = nib.load(only_file(run(ONE_ROW, *scan())))
    assert nifti.dataobj.slope == 2


@pytest.mark.parametrize(
    ("slices", "cause"),
    [
        ([image(n) for n in (1, 2, 4, 5)], "missing or unevenly"),
        ([image(n) for n in (1, 3, 5)], "missing or unevenly"),
        ([image(n, ImagePositionPatient=[0, 0, n % 2]) for n in range(4)], "several volumes"),
        ([image(n, EchoNumbers=n % 2 + 1) for n in range(4)], "several echoes"),
        ([*scan(), image(5, ImageOrientationPatient=[0, 1, 0, 0, 0, -1])], "different orientations"),
        ([*scan(), image(5, PixelSpacing=[1, 1])], "different sizes"),
        (scan(ImageOrientationPatient=[1, 0, 0, 0, 0.96, -0.28]), "gantry tilt"),
        (scan(ImagePositionPatient=None), "no position"),
        ([radiograph(NumberOfFrames=2)], "no position"),
        (scan(PhotometricInterpretation="MONOCHROME1"), "inverted"),
        ([*scan(), image(5, PresentationLUTShape="INVERSE")], "inverted"),
        ([image(ImageType=["ORIGINAL", "MOSAIC"])], "mosaics"),
        ([*scan(), image(5, AccessionNumber="B")], "differ in their patient"),
        ([*scan(), image(5, StudyTime="130000")], "did not make one volume"),
    ],
)
def test_a_series_that_is_no_regular_volume_is_refused_and_another_can_be_selected(slices: list[Any], cause: str):
    result = run(ONE_ROW, *slices)
    assert cause in causes(result)
    assert [path.name for path in OUT.iterdir()] == ["report.csv"]

    result = run(ONE_ROW, radiograph(series="good"), descriptions=["good"])
    assert labels(result) == [("P1", "a")]


@pytest.mark.parametrize("lost_bytes", [100, 2 * ROWS * COLUMNS + 110], ids=["in the pixels", "in the header"])
@pytest.mark.parametrize("datasets", [scan(), [radiograph()]], ids=["scan", "radiograph"])
def test_a_series_whose_last_file_is_cut_short_is_refused_until_it_is_exported_again(datasets: Any, lost_bytes: int):
    last = save(EXPORT, datasets)[-1]
    content = last.read_bytes()
    last.write_bytes(content[:-lost_bytes])
    result = run()
    assert causes(result) and not result.cases

    last.write_bytes(content)
    assert run().cases


def test_a_misplaced_result_of_dcm2niix_is_refused(monkeypatch: pytest.MonkeyPatch):
    convert = conversion._run_dcm2niix

    def convert_and_shift(scratch: Path) -> Path:
        file = convert(scratch)
        nifti: Any = nib.load(file)
        nib.save(nib.Nifti1Image(nifti.get_fdata()[::-1], nifti.affine @ np.diag([-1, 1, 1, 1])), file)
        return file

    monkeypatch.setattr(conversion, "_run_dcm2niix", convert_and_shift)
    assert "misplaces" in causes(run(ONE_ROW, *scan()))


def test_one_of_several_series_is_never_chosen_silently():
    venous = scan(series="Venous [3 mm]")
    save(EXPORT, [*venous, *(image(n, series="Arterial") for n in (1, 2, 5))])
    SHEET.write_text(ONE_ROW)
    done = murmur("images", "import", EXPORT, "--labels", SHEET)
    assert done.code == 1 and "several series fit one row" in done.out and '"Venous [3 mm]"' in done.out

    done = murmur("images", "import", EXPORT, "--labels", SHEET, "--series", "venous [*", "--series", "typo")
    assert done.code == 0 and 'no series has the description "typo"' in done.out
    assert_same_scan(next((OUT / "images").iterdir()), venous)
    assert_same_scan(only_file(run(f"SeriesInstanceUID,label\n{venous[0].SeriesInstanceUID},a")), venous)
    assert "selects none" in causes(run(descriptions=["venous"]), "unmatched")


def test_a_patient_with_two_studies_needs_a_more_specific_key():
    assert "several studies" in causes(run(ONE_ROW, radiograph(study="2020"), radiograph(study="2021")))
    assert labels(run("patient_id,accession,label\nP1,A-2020,a\nP1,A-2021,b")) == [("P1", "a"), ("P1", "b")]
    assert labels(run(f"Study UID,label\n{make_uid('2021')},b")) == [("P1", "b")]


def test_patients_with_one_accession_number_need_a_more_specific_key():
    pictures = [radiograph(patient, study="S") for patient in ("P1", "P2")]
    assert "several patients" in causes(run("Accession,label\nA-S,a", *pictures))
    assert labels(run(f"Series UID,label\n{pictures[1].SeriesInstanceUID},a")) == [("P2", "a")]


def test_repeated_rows_count_once_and_conflicting_rows_not_at_all():
    result = run("PatientID,label\nP1,a\nP2,a\nP1,a\nP2,b", radiograph("P1"), radiograph("P2"))
    assert labels(result) == [("P1", "a")]
    assert "repetition" in causes(result, "skipped") and causes(result) == "rows with the same PatientID differ"


def test_a_row_with_another_patient_than_its_files_is_refused():
    assert "'MRN' differs from the PatientID" in causes(run("Accession,MRN,label\nA-P1,P2,a", radiograph()))
    assert run("Accession,MRN,label\nA-P1,P1,a").cases
    assert run("Accession,label\nA-P1,a").cases


@pytest.mark.parametrize(
    ("patients", "cell", "cause"),
    [
        (["123000000001"], "1.23E+11", "rounded"),
        (["1234567890123456"], "1234567890123450", "only 15 digits"),
        (["1234567890123456", "1234567890123450"], "1234567890123450", "only 15 digits"),
        (["0123", "123"], "123", "leading zeros"),
    ],
)
def test_an_identifier_that_excel_may_have_changed_is_not_guessed(patients: list[str], cell: str, cause: str):
    pictures = [radiograph(patient, study=str(index)) for index, patient in enumerate(patients)]
    result = run(f"PatientID,label\n{cell},a", *pictures)
    assert cause in causes(result) and not result.cases

    result = run("PatientID,label\n" + "".join(f"{patient},L{patient}\n" for patient in patients))
    assert labels(result) == sorted((patient, f"L{patient}") for patient in patients)


def test_lost_leading_zeros_are_restored_with_a_note():
    result = run("PatientID,label\n123,a\n45.0,b", radiograph("00123"), radiograph("45"))
    assert labels(result) == [("00123", "a"), ("45", "b")]
    assert result.report.notes == ["identifiers matched without their leading zeros: 1, as 123 to 00123"]


def test_empty_keys_do_not_match_each_other():
    result = run("Accession,label\n,a\nA-P2,b", radiograph(AccessionNumber=""), radiograph("P2"))
    assert labels(result) == [("P2", "b")] and "missing" in causes(result)


@pytest.mark.parametrize("patient", ["", "Anonymous", "000000", "P1"])
def test_a_patient_id_that_is_not_one_person_needs_the_column_person(patient: str):
    sexes = "FM" if patient == "P1" else "FF"
    pictures = [radiograph(patient, study=study, PatientSex=sex) for study, sex in zip("12", sexes, strict=True)]
    result = run("Accession,label\nA-1,a\nA-2,b", *pictures)
    assert "PatientID" in causes(result) and not result.cases
    assert labels(run("Accession,label,Person\nA-1,a,x\nA-2,b,y")) == [("x", "a"), ("y", "b")]
    assert "no person" in causes(run("Accession,label,Person\nA-1,a,x\nA-2,b,"))


@pytest.mark.parametrize(
    ("patients", "names", "note"),
    [("AA", ["", ""], "count as one person"), ("AA", ["Doe", "Roe"], "several names"), ("AB", ["Doe"] * 2, "A and B")],
)
def test_signs_of_merged_or_split_people_are_noted(patients: str, names: list[str], note: str):
    for study, patient, name in zip("12", patients, names, strict=True):
        save(EXPORT, [radiograph(patient, study=study, PatientName=name, PatientBirthDate="19700101")])
    assert note in " ".join(run("Accession,label\nA-1,a\nA-2,b").report.notes)


@pytest.mark.parametrize(
    ("sheet", "key", "message"),
    [
        ("Exam,label\nA-P1,a", "", '--key "AccessionNumber=Exam"'),
        ("Exam,label\nA-P1,a", "Exam", '--key "AccessionNumber=Exam"'),
        ("PatientID,MRN,label\nP1,7,a", "", "several columns for PatientID"),
        ("PatientID,File,label\nP1,x,a", "", "column 'file'"),
        ("PatientID\nP1", "", "only identifiers"),
    ],
)
def test_an_unusable_sheet_is_refused_before_anything_is_written(sheet: str, key: str, message: str):
    with pytest.raises(OperatorError, match=message):
        run(sheet, radiograph(), key=key)
    assert not OUT.exists()
    assert labels(run("Exam,label\nA-P1,a", key="AccessionNumber=Exam")) == [("P1", "a")]


def test_an_interrupted_import_leaves_no_table_and_a_finished_one_is_not_overwritten():
    def interrupt(step: str) -> None:
        if step == "Converting series 2 of 2":
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run(ONE_ROW + "\nP2,b", radiograph("P1"), radiograph("P2"), progress=interrupt)
    assert not list(OUT.iterdir())

    assert len(import_export(EXPORT, SHEET, OUT).cases) == 2
    with pytest.raises(OperatorError, match="--out"):
        import_export(EXPORT, SHEET, OUT)
    assert murmur("images", "import", EXPORT, "--labels", SHEET, "--out", "second").code == 0


def test_a_missing_value_in_the_column_person_is_refused():
    result = run("PatientID,person,label\nP1,n/a,a\nP2,Q2,b", radiograph("P1"), radiograph("P2"))
    assert labels(result) == [("Q2", "b")] and causes(result) == "its row has no person"


def test_a_study_with_two_patient_ids_is_noted_until_they_are_one_person():
    files = radiograph("P1", study="S"), radiograph("EMERGENCY7", study="S")
    result = run("PatientID,label\nP1,a\nEMERGENCY7,a", *files)
    assert "studies with several people: 1, such as EMERGENCY7 and P1" in result.report.notes[-1]

    result = run("PatientID,person,label\nP1,P1,a\nEMERGENCY7,P1,a")
    assert labels(result) == [("P1", "a")] * 2 and "several people" not in str(result.report.notes)
