"""The one reader: the same columns, people and splits for all four tasks, and nothing dropped silently."""

import hashlib
import json
import logging
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from murmur.engine.task.task import load_task
from murmur.protocol.errors import OperatorError
from murmur.tasks.images import Images
from murmur.tasks.reading.splits import SPLITS, position_of

from .scans import PLAN, dicom, picture, save, scan, write_table
from .tiny_text import CLASSES, make_base

pytestmark = pytest.mark.slow

TASKS = ("images", "volumes", *(pytest.param(task, marks=pytest.mark.slow) for task in ("texts", "chat")))


def rows_and_options(task: str, folder: Path) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Twelve rows of a task's table, without people or splits, and its other options."""
    if task == "images":
        rows = [{"file": picture(folder / f"{n}.png", n).name, "label": CLASSES[n % 3]} for n in range(12)]
        return rows, {"classes": CLASSES, "size": 8}
    if task == "volumes":
        labels = {"background": 0, "left": 1, "right": 2}
        (folder / "dataset.json").write_text(json.dumps({"channel_names": {"0": "MRI"}, "labels": labels}))
        files = [save(scan(n)[0], folder / f"{n}_0000.nii").name for n in range(12)]
        return [{"file": file, "label": save(scan()[1], folder / "mask.nii").name} for file in files], PLAN

    make_base(folder / "tiny", "bert" if task == "texts" else "llama")
    base = {"base": "tiny", "bases": str(folder)}
    if task == "texts":
        return [{"text": f"hot {n}", "label": CLASSES[n % 3]} for n in range(12)], base | {"classes": CLASSES}
    return [{"question": f"hot {n}", "answer": "yes"} for n in range(12)], base


def lines(task: Any, level: str) -> list[str]:
    return [line.said for line in task.findings(False) if line.level == level]


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize("task", TASKS)
def test_all_tasks_read_people_splits_and_other_column_names_alike(task: str, tmp_path: Path):
    rows, options = rows_and_options(task, tmp_path)
    for n, row in enumerate(rows):
        row |= {"Patient ID": f"P{n // 2}", "Set": ("Training", "val", "TEST")[n // 4], "Ward": "B"}
    options = options | {"table": write_table(tmp_path / "cases.csv", rows)}

    unnamed = load_task(task, options)
    people, splits = (line for line in unnamed.findings(False) if line.level == "yellow")
    assert people.said == "cases.csv: the column Patient ID is not used"
    assert 'columns = {person = "Patient ID"}' in people.todo and 'columns = {split = "Set"}' in splits.todo
    assert lines(unnamed, "green")[0] == "these columns are not used: Ward"
    assert unnamed.groups("train") is None and "assume independent examples" in lines(unnamed, "green")[1]

    named = load_task(task, options | {"columns": {"person": "patient_id", "split": "set"}, "ignore": ["ward"]})
    assert not lines(named, "yellow") and lines(named, "green")[0] == "train 4, validation 4, test 4; 6 people"
    assert [named.groups(split) for split in SPLITS] == [[f"P{2 * n + k // 2}" for k in range(4)] for n in range(3)]

    rows[4]["Patient ID"] = "P0"
    write_table(tmp_path / "cases.csv", rows)
    with pytest.raises(OperatorError, match="the same person is in two splits"):
        load_task(task, options | {"person": "Patient ID", "columns": {"split": "Set"}}).data("train")


@pytest.mark.parametrize("task", TASKS)
def test_validation_data_takes_no_test_case(task: str, tmp_path: Path):
    rows, options = rows_and_options(task, tmp_path)
    options = options | {"table": write_table(tmp_path / "cases.csv", rows), "test_share": 0.3}
    before = load_task(task, options)
    after = load_task(task, options | {"validation_share": 0.35})
    assert after.rows("test") == before.rows("test") != {}
    assert after.rows("train") | after.rows("validation") == before.rows("train") != after.rows("train")


@pytest.mark.parametrize("task", TASKS[:3])
def test_a_case_without_a_label_is_left_out_counted_and_logged(task: str, tmp_path: Path, caplog: Any):
    rows, options = rows_and_options(task, tmp_path)
    rows[3]["label"] = ""
    site = load_task(task, options | {"table": write_table(tmp_path / "cases.csv", rows), "test_share": 0})
    with caplog.at_level(logging.WARNING):
        assert len(site.rows("train")) == 11
    assert site.omitted() == {"left_out": 1, "cut": 0}
    assert lines(site, "yellow")[0].startswith("a case has no label and is left out: ")
    summary, warning = caplog.messages
    assert (
        summary.startswith("Note: train 11; ") and warning == "a case has no label and is left out: label it if you can"
    )


def test_the_test_data_of_earlier_releases_stays_the_same():
    for key in map(str, range(300)):
        sha256 = hashlib.sha256(key.encode()).digest()
        assert (position_of(key, has_files=True) < 0.2) == (int.from_bytes(sha256) % 5 == 0)
        assert position_of(key, has_files=False) == int.from_bytes(sha256[:8]) / 2**64


def images(**options: Any) -> Images:
    return Images(classes=["hot", "wet"], size=8, **options)


def write_slices(folder: Path, **tags: Any) -> str:
    """Four slices of each of ten patients, named as a PACS names them. Tags may have {patient} in them."""
    for n in range(40):
        own_tags = {name: value.format(patient=n // 4) for name, value in tags.items()}
        values = np.random.default_rng(n).integers(0, 4000, (8, 8), np.uint16)
        dicom(folder / ("hot", "wet")[n // 20] / f"IM{n}", values, **own_tags)
    return str(folder)


@pytest.mark.parametrize("tags", [{"PatientID": "ID{patient}"}, {"PatientID": "", "StudyInstanceUID": "1.{patient}"}])
def test_the_slices_of_a_dicom_patient_stay_in_one_split(tmp_path: Path, tags: dict[str, str]):
    site = images(folder=write_slices(tmp_path, **tags), test_share=0.5)
    train, test = site.groups("train"), site.groups("test")
    assert train and test and not {*train} & {*test}
    assert len({*train, *test}) == 10 and not lines(site, "yellow")


def test_a_placeholder_for_all_patients_is_reported_and_the_option_person_replaces_it(tmp_path: Path):
    folder = write_slices(tmp_path, PatientID="Anonymous")
    assert lines(images(folder=folder), "yellow")[0].startswith("most cases have the same person")
    named = images(folder=folder, person=r"IM(\d)")
    assert "10 people" in lines(named, "green")[1]
    assert lines(named, "yellow")[0].startswith("the same PatientID is in two splits")


def test_people_who_differ_only_in_spelling_are_reported(tmp_path: Path):
    people = ("007", "7", "p1", "P1", "17")
    rows = [{"file": picture(tmp_path / f"{n}.png", n), "label": "hot", "person": who} for n, who in enumerate(people)]
    site = images(table=write_table(tmp_path / "a.csv", rows), test_share=0)
    (line,) = lines(site, "yellow")
    assert line.startswith("two people differ only in their spelling") and line.count(" and ") == 2


def test_an_image_with_a_row_for_each_finding_is_refused_and_a_column_for_each_works(tmp_path: Path):
    file = picture(tmp_path / "a.png", 0).name
    table = write_table(tmp_path / "a.csv", [{"file": file, "label": "hot"}, {"file": file, "label": "wet"}])
    assert lines(images(table=table), "red") == ["the same image has different labels: a.png"]
    write_table(tmp_path / "a.csv", [{"file": file, "hot": 1, "wet": 1}])
    assert images(table=table, outcome="findings", test_share=0).examples("train")[1] == [(1, 1)]


def test_images_that_differ_only_outside_of_the_window_are_reported(tmp_path: Path):
    values = np.arange(64, dtype=np.uint16).reshape(8, 8) * 10
    (tmp_path / "hot").mkdir()
    for name, bright in (("a", 1000), ("b", 2000)):
        Image.fromarray(np.where(values > 600, bright, values).astype(np.uint16)).save(tmp_path / f"hot/{name}.png")
    assert lines(images(folder=str(tmp_path), window=(0, 600), test_share=0), "yellow") == [
        "different images are equal for the model: hot/a.png and hot/b.png"
    ]


@pytest.mark.parametrize(
    ("header", "options", "message"),
    [
        ("file,kind", {}, "has no column label, only file, kind"),
        ("file,label", {"columns": {"person": "who"}}, "there is no column 'who'"),
        ("file,label", {"columns": {"patient": "label"}}, "the option columns has 'patient'"),
        ("file,label,label", {}, "2 columns are called 'label'"),
    ],
)
def test_a_missing_or_repeated_column_is_named(tmp_path: Path, header: str, options: dict[str, Any], message: str):
    (tmp_path / "a.csv").write_text(f"{header}\na.png{',hot' * header.count(',')}\n")
    (line,) = lines(images(table=str(tmp_path / "a.csv"), **options), "red")
    assert message in line


def test_a_column_split_with_another_meaning_is_refused_until_it_is_ignored(tmp_path: Path):
    table = write_table(tmp_path / "a.csv", [{"file": picture(tmp_path / "a.png", 0), "label": "hot", "split": "3"}])
    assert lines(images(table=table), "red")[0].startswith("a split is not train, test or validation")
    assert len(images(table=table, ignore=["split"], test_share=0).rows("train")) == 1


def test_splits_below_the_classes_folders_are_reported(tmp_path: Path):
    picture(tmp_path / "hot" / "test" / "a.png", 0)
    picture(tmp_path / "hot" / "train" / "a.png", 1)
    assert "a folder or table may be test data, and is left out: test" in lines(images(folder=str(tmp_path)), "yellow")
    site = images(folder=str(tmp_path), pattern="{label}/{split}/*")
    assert [example.split for example in site.site.examples] == ["test", "train"]


def table_of(folder: Path, **columns: list[str]) -> str:
    """A table with an image in each row. Its label is hot unless it is given."""
    rows = [dict(zip(columns, cells, strict=True)) for cells in zip(*columns.values(), strict=True)]
    files = [{"file": picture(folder / f"{n}.png", n).name, "label": "hot"} for n in range(len(rows))]
    return write_table(folder / "a.csv", [file | row for file, row in zip(files, rows, strict=True)])


@pytest.mark.parametrize(("code", "other"), [("042", "0042"), ("117", "0117"), ("345.1", "345.10")])
def test_codes_that_differ_in_their_zeros_are_not_one_class(tmp_path: Path, code: str, other: str):
    options: dict[str, Any] = {"table": table_of(tmp_path, label=[code, other]), "size": 8, "test_share": 0}
    assert lines(Images(classes=[code, "1"], **options), "red") == [
        "labels that differ in their zeros would become one class: 1.png"
    ]
    assert Images(classes=[other, code], **options).examples("train")[1] == [1, 0]


def test_a_label_with_other_zeros_is_reported_unless_pandas_added_them(tmp_path: Path):
    site = Images(classes=["042", "1"], table=table_of(tmp_path, label=["42", "1.0", "1"]), size=8, test_share=0)
    assert lines(site, "yellow") == ["a label has other zeros than its class: 0.png ('42' as '042')"]
    assert site.examples("train")[1] == [0, 1, 1]


@pytest.mark.parametrize(("form", "place"), [("\n%s", "line 2 of a.json"), ("[%s]", "a.json")])
def test_a_json_key_with_two_values_is_refused(tmp_path: Path, form: str, place: str):
    picture(tmp_path / "a.png", 0)
    table = tmp_path / "a.json"
    table.write_text(form % '{"file": "a.png", "label": "hot", "label": "wet"}')
    (line,) = lines(images(table=str(table)), "red")
    assert f"{place} has the key 'label' twice" in line

    table.write_text(form % '{"file": "a.png", "label": "wet", "label": "wet"}')
    assert images(table=str(table), test_share=0).examples("train")[1] == [1]


@pytest.mark.parametrize("missing", ["n/a", "NULL", "\\N", "#REF!", "Unknown", "None", "-"])
def test_a_missing_value_is_not_a_person(tmp_path: Path, missing: str):
    site = images(table=table_of(tmp_path, person=["0", missing, "Nan Li"]))
    assert lines(site, "red") == ["a row's person is a missing value, such as NA: 1.png"]
    assert [example.person for example in site.site.examples] == ["0", "Nan Li"]


def test_a_patient_id_that_names_nobody_is_reported(tmp_path: Path):
    folder = write_slices(tmp_path, PatientID="ID{patient}")
    dicom(tmp_path / "hot" / "new", np.arange(64, dtype=np.uint16).reshape(8, 8), PatientID="UNKNOWN")
    assert lines(images(folder=folder), "yellow") == ["no person is known for some cases: hot/new"]


def test_a_study_with_two_patient_ids_is_reported_until_they_are_one_person(tmp_path: Path):
    for n, name in enumerate(("P1_front", "P1_side")):
        values = np.random.default_rng(n).integers(0, 4000, (8, 8), np.uint16)
        dicom(tmp_path / "hot" / name, values, PatientID=f"ID{n}", StudyInstanceUID="1.2")
    assert lines(images(folder=str(tmp_path)), "yellow") == [
        "one DICOM study has several people: hot/P1_front and hot/P1_side"
    ]
    assert "several people" not in str(lines(images(folder=str(tmp_path), person="P1"), "yellow"))


def test_a_pattern_with_two_groups_is_refused_until_one_is_the_person(tmp_path: Path):
    for n, name in enumerate(("P1_left", "P1_right", "P2_left")):
        picture(tmp_path / "hot" / f"{name}.png", n)
    (line,) = lines(images(folder=str(tmp_path), person=r"(P\d)_(left|right)"), "red")
    assert line.startswith("the option person has several groups")

    for pattern in (r"(P\d)_(?:left|right)", r"(P1)|(P2)", r"(P(\d))"):
        assert images(folder=str(tmp_path), person=pattern, test_share=0).groups("train") == ["P1", "P1", "P2"]
