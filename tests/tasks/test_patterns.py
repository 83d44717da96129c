"""A site says what its paths mean, and what may be test data is not trained on in silence."""

import csv
import io
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from murmur.protocol.errors import OperatorError
from murmur.tasks.folders.patterns import Pattern
from murmur.tasks.images import Images
from murmur.tasks.reading.problems import Problems
from murmur.tasks.texts import Texts

from .scans import picture, write_table


def images(folder: Path, names: str, **options: Any) -> Images:
    for number, name in enumerate(names.split()):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        picture(folder / f"{name}.png", number)
    return Images(**{"folder": str(folder), "classes": ["hot", "wet"], "size": 8, "test_share": 0} | options)


def column(task: Images, name: str) -> list[str]:
    (table,) = (line.table for line in task.findings(False) if line.table)
    return [row[name] for row in csv.DictReader(io.StringIO(table))]


@pytest.mark.parametrize(
    ("pattern", "path", "fields"),
    [
        ("{person}/*/FLAIR.nii", "P1/w2/flair.NII", {"person": "P1"}),
        ("{person}/*", "a/b/c", None),
        ("**/{label}/*.{png,jpg}", "a/b/c/d.jpg", {"label": "c"}),
        ("**/{label}/*", "c/d", {"label": "c"}),
        ("{person}/{person}_t1", "a_1/a_1_t1", {"person": "a_1"}),
        ("{person}/{person}_t1", "a/b_t1", None),
        ("{person=*/P*}_*", "north/P1_left_2", {"person": "north/P1"}),
        (r"scans (1)\{person}.png", "scans (1)/a.png", {"person": "a"}),
    ],
)
def test_a_pattern_names_the_parts_of_a_path(pattern: str, path: str, fields: dict[str, str] | None):
    match = Pattern(pattern).match(path)
    assert (match and match.fields) == fields


@pytest.mark.parametrize("options", [{"pattern": "{a b}"}, {"table": "a.csv"}, {"person": "P"}])
def test_a_pattern_that_can_not_apply_is_refused(options: dict[str, str]):
    with pytest.raises(OperatorError, match="pattern"):
        Images(**{"pattern": "{person}/*"} | options)


def test_folders_below_the_classes_are_asked_about_until_a_pattern_explains_them(tmp_path: Path):
    task = images(tmp_path, "hot/p1/a hot/p2/a wet/p1/a")
    assert task.site.problems.remarks[0].endswith('pattern = "{label}/*/*"') and task.site.problems.notes

    task = images(tmp_path, "hot/p1/a hot/p2/a wet/p1/a wet/stray", pattern="{label}/{person}/*")
    assert column(task, "person") == ["p1", "p2", "p1"] and column(task, "label") == ["hot", "hot", "wet"]
    assert not task.site.problems.notes and ["wet/stray.png"] in task.site.problems.warnings.values()


@pytest.mark.parametrize(("name", "pattern"), [("C{}_cell_{}", "{person}_*"), ("IM-{}-{}", "{person=*-*}-*")])
def test_names_that_begin_alike_are_asked_about(tmp_path: Path, name: str, pattern: str):
    task = images(tmp_path, " ".join(f"hot/{name.format(person, view)}" for person in range(5) for view in "12"))
    assert task.site.problems.notes and task.site.problems.remarks[1].endswith(f'"{{label}}/{pattern}"')
    task = images(tmp_path, "", pattern=f"{{label}}/{pattern}")
    assert len({*column(task, "person")}) == 5 and not task.site.problems.notes


def test_the_pattern_with_people_keeps_files_with_other_names(tmp_path: Path):
    names = " ".join(f"hot/p{person}_1 hot/p{person}_2" for person in range(5))
    pattern = images(tmp_path, f"{names} wet/IM-7").site.problems.remarks[1].split('"')[1]
    assert column(images(tmp_path, "", pattern=pattern), "person")[-3:] == ["p4", "p4", "IM-7"]


def test_a_tree_of_masks_has_no_cases(tmp_path: Path):
    assert len(images(tmp_path, "train/hot/0 test/wet/0 ground_truth/wet/0_mask").site.examples) == 2


def test_a_patient_is_not_taken_for_the_class_with_the_same_number(tmp_path: Path):
    task = images(tmp_path, "001/0/a 001/1/a 002/0/a", classes=["0", "1"])
    assert column(task, "label") == ["0", "1", "0"]


def test_the_stored_pattern_keeps_the_splits_of_a_challenge(tmp_path: Path):
    names = " ".join(f"train/hot/{number} train/wet/{number} train/unsup/{number} test/{number}" for number in range(6))
    splits = column(images(tmp_path, names, test_share=0.5), "split")
    assert "test" in splits and splits == column(
        images(tmp_path, "", test_share=0.5, pattern="train/{label}/*"), "split"
    )


@pytest.mark.parametrize("held_out", ["holdout/hot/b", "Held-Out/hot/b", "train/hot/eval/b", "testset/hot/b"])
def test_what_may_be_test_data_is_left_out_until_it_is_named(tmp_path: Path, held_out: str):
    task = images(tmp_path, f"train/hot/a train/wet/test_a {held_out}")
    ((name,),) = task.site.problems.warnings.values()
    assert column(task, "split") == ["train", "train"] and task.omitted()["left_out"] == 1

    for split in ("train", "test"):
        task = images(tmp_path, "", split_map={name: split})
        assert Counter(column(task, "split")) == Counter(["train", "train", split]) and not task.site.problems.warnings


def test_an_unknown_name_beside_the_training_data_has_a_warning(tmp_path: Path):
    task = images(tmp_path, "train/hot/a train/wet/a probe/hot/a")
    assert [*task.site.problems.warnings.values()] == [["probe"]]
    with pytest.raises(OperatorError, match="split_map"):
        images(tmp_path, "", split_map={"prob": "test"}).examples_of("train")


def test_the_name_of_an_image_does_not_decide_its_split(tmp_path: Path):
    task = images(tmp_path, "1/hot/2 2/hot/1 2/wet/a_1", split_map={"1": "train", "2": "test"})
    assert column(task, "split") == ["train", "test", "test"]


def test_lists_of_splits_and_people_beside_the_images_are_named(tmp_path: Path):
    for name in ("testCT.txt", "patients.csv", "README.txt"):
        (tmp_path / name).touch()
    assert [*images(tmp_path, "hot/a wet/b").site.problems.warnings.values()] == [["patients.csv", "testCT.txt"]]
    assert not images(tmp_path, "", ignore=["testCT.txt"], pattern="{label}/{person}.png").site.problems.warnings


def test_a_test_table_beside_the_training_table_is_named(tmp_path: Path):
    train, test = (
        write_table(tmp_path / f"{name}.csv", [{"file": name + ".png", "label": "hot"}]) for name in ("train", "test")
    )
    assert [*images(tmp_path, "train test", table=train).site.problems.warnings.values()] == [["test.csv"]]
    assert not images(tmp_path, "", table=train, test_file=test).site.problems.warnings


def test_a_folder_for_training_keeps_its_own_test_folder(tmp_path: Path):
    task = images(tmp_path, "extra/hot/a extra/test/hot/b train/wet/c", split_map={"extra": "train"})
    assert column(task, "split") == ["train", "test", "train"]


def test_classes_and_the_folder_of_all_files_are_no_splits(tmp_path: Path):
    task = images(tmp_path, "eval/train/train_1 eval/external/a", classes=["train", "external"])
    assert len(task.site.examples) == 2 and not task.site.problems.warnings


def test_a_table_can_have_its_own_names_of_splits(tmp_path: Path):
    rows = [{"file": f"{fold}.png", "label": "hot", "split": fold} for fold in "12"]
    task = images(tmp_path, "1 2", table=write_table(tmp_path / "a.csv", rows), split_map={"1": "train", "2": "test"})
    assert [example.split for example in task.site.examples] == ["train", "test"]


@pytest.mark.parametrize(
    ("options", "splits", "warnings"),
    [({}, [None], 1), ({"ignore": ["eval.csv"]}, [None], 0), ({"split_map": {"eval": "test"}}, ["test", "train"], 0)],
)
def test_a_table_called_eval_is_not_trained_on(
    tmp_path: Path, options: dict[str, Any], splits: list[str], warnings: int
):
    for name in ("train", "eval"):
        write_table(tmp_path / f"{name}.csv", [{"text": name, "label": "hot"}])
    problems = Problems()
    task = Texts(folder=str(tmp_path), classes=["hot", "wet"], **options)
    cases = task._listed_cases(problems)  # pyright: ignore[reportPrivateUsage]: the examples would need a base
    assert [case.cells.get("split") for case in cases] == splits and len(problems.warnings) == warnings
