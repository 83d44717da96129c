"""Data sets work as they are published: with a few bad cases, short names of files, and their own marks for labels."""

import csv
import gzip
import json
import stat
from pathlib import Path
from typing import Any

import pytest

from murmur.engine.task.task import load_task
from murmur.protocol.errors import OperatorError
from murmur.tables.files import limits
from murmur.tasks.folders.nnunet_folders import channel_files
from murmur.tasks.images import Images

from ..command import murmur
from .scans import PLAN, picture, save, scan, tiny_base, write_table

CLASSES = ["hot", "wet"]


def images(table: str, **options: Any) -> Images:
    return Images(table=table, **{"classes": CLASSES, "size": 8, "test_share": 0} | options)


def lines(task: Any, level: str) -> list[str]:
    return [line.said for line in task.findings(False) if line.level == level]


def good_rows(folder: Path, count: int) -> list[dict[str, Any]]:
    return [{"file": picture(folder / f"{n}.png", n).name, "label": CLASSES[n % 2]} for n in range(count)]


def names(task: Any, split: str = "train") -> list[str]:
    return [example.case.name for example in task.examples_of(split)]


def test_one_bad_file_in_fifty_is_left_out_and_two_stop_the_site(tmp_path: Path):
    table = write_table(tmp_path / "a.csv", good_rows(tmp_path, 50))
    (tmp_path / "7.png").write_text("no image")
    site = images(table)
    assert len(names(site)) == 49 and site.omitted()["left_out"] == 1
    assert lines(site, "yellow") == ["left out, because a file can't be read: 7.png"]

    (tmp_path / "8.png").unlink()
    with pytest.raises(OperatorError, match=r"a file can't be read .* a file does not exist"):
        names(images(table))


def test_an_unknown_class_stops_the_site_however_rare_it_is(tmp_path: Path):
    rows = good_rows(tmp_path, 60)
    rows[0]["label"] = "very hot"
    assert lines(images(write_table(tmp_path / "a.csv", rows)), "red")[0].startswith("a class is not in the recipe")


@pytest.mark.parametrize("first_split", ["train", "test"])
def test_a_copy_in_two_splits_stays_in_the_test_data(tmp_path: Path, first_split: str):
    rows = [row | {"split": "train"} for row in good_rows(tmp_path, 60)]
    splits = {first_split: "0.png", "test" if first_split == "train" else "train": "copy.png"}
    rows[0]["split"] = first_split
    rows.append(rows[0] | {"file": picture(tmp_path / "copy.png", 0).name, "split": [*splits][1]})

    site = images(write_table(tmp_path / "a.csv", rows))
    assert names(site, "test") == [splits["test"]] and splits["train"] not in names(site)
    assert site.omitted()["left_out"] == 1


def test_all_training_images_of_a_person_in_the_test_data_are_left_out(tmp_path: Path):
    rows = [row | {"split": "train", "person": f"p{n // 3}"} for n, row in enumerate(good_rows(tmp_path, 100))]
    rows[1]["split"] = "test"
    site = images(write_table(tmp_path / "a.csv", rows))
    assert site.groups("test") == ["p0"] and "p0" not in site.groups("train") and site.omitted()["left_out"] == 2


def test_copies_with_different_labels_are_both_left_out(tmp_path: Path):
    rows = [*good_rows(tmp_path, 100), {"file": picture(tmp_path / "copy.png", 0).name, "label": "wet"}]
    site = images(write_table(tmp_path / "a.csv", rows))
    assert {"0.png", "copy.png"}.isdisjoint(names(site)) and len(names(site)) == 99


def test_a_prediction_leaves_no_case_out(tmp_path: Path):
    table = write_table(tmp_path / "a.csv", good_rows(tmp_path, 60))
    (tmp_path / "7.png").unlink()
    with pytest.raises(OperatorError, match=r"a file does not exist: 7\.png"):
        images(table).predict(None, Path(table), tmp_path / "out.csv")


@pytest.mark.release
def test_the_check_lists_all_bad_cases_in_a_private_file_until_they_are_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.chdir(tmp_path)
    rows = good_rows(tmp_path, 12)
    missing = [f"=missing{n}.png" for n in range(7)]
    options = tiny_base(tmp_path / "bases")
    Path("recipe.toml").write_text(
        'name = "x"\ntask = "images"\n[model]\nbase = "tiny"\nclasses = ["hot", "wet"]\nsize = 16'
    )
    check = ("client", "check", "--task", "images", "--recipe", "recipe.toml", "--json")
    check += ("-o", "table=a.csv", "-o", f"bases={options['bases']}")
    listing = Path("murmur-problems.images.csv")

    write_table(tmp_path / "a.csv", rows + [{"file": name, "label": "hot"} for name in missing])
    report = murmur(*check).out
    assert str(listing) in report and missing[-1] not in report
    listed = csv.DictReader(listing.read_text("utf-8-sig").splitlines())
    assert [row["case"] for row in listed] == [f"'{name}" for name in missing]
    usable = Path("murmur-cases.images.csv")
    assert str(usable) in report and len(usable.read_text().splitlines()) == 1 + len(rows)
    assert stat.S_IMODE(listing.stat().st_mode) == stat.S_IMODE(usable.stat().st_mode) == 0o600

    write_table(tmp_path / "a.csv", [*rows, {"file": missing[0], "label": "hot"}])
    assert murmur(*check).code == 1 and not listing.exists()


@pytest.mark.parametrize(
    "name",
    [
        "part 2/1.2.3",
        "1.2.3.png",
        "1.2.3",
        "PART 2\\1.2.3.PNG",
        "set/part 2/1.2.3.png",
        "C:\\old\\set\\part 2\\1.2.3.png",
    ],
)
def test_a_file_is_found_by_a_unique_name(tmp_path: Path, name: str):
    file = picture(tmp_path / "set" / "part 2" / "1.2.3.png", 0)
    picture(tmp_path / "set" / "part 1" / "1.2.png", 1)
    (tmp_path / "set" / "part 1" / "1.2.3.xml").touch()
    (tmp_path / "set" / "part 1" / "loop").symlink_to(tmp_path / "set")
    site = images(write_table(tmp_path / "set" / "a.csv", [{"file": name, "label": "hot"}]))
    assert site.examples_of("train")[0].case.files == (file,)


def test_a_name_of_two_files_is_refused_until_the_folder_is_set(tmp_path: Path):
    for seed, folder in enumerate(("images", "masks")):
        picture(tmp_path / folder / "a.png", seed)
    table = write_table(tmp_path / "a.csv", [{"file": "a", "label": "hot"}])
    assert lines(images(table), "red") == ["several files have a row's name: row 2"]
    assert names(images(table, folder=str(tmp_path / "images"))) == ["a"]


def test_a_mask_does_not_replace_a_missing_image(tmp_path: Path):
    table = write_table(tmp_path / "a.csv", good_rows(tmp_path, 2))
    picture(tmp_path / "masks" / "0.png", 2)
    (tmp_path / "1.png").rename(tmp_path / "masks" / "1.png")
    assert lines(images(table), "red") == ["a file does not exist: 1.png"]


def test_a_compressed_table_with_the_split_validate_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    rows = [row | {"split": split} for row, split in zip(good_rows(tmp_path, 2), ("train", "validate"), strict=True)]
    packed = gzip.compress(Path(write_table(tmp_path / "a.csv", rows)).read_bytes())
    table = tmp_path / "a.csv.gz"
    table.write_bytes(packed)
    assert names(images(str(table)), "validation") == ["1.png"]

    table.write_bytes(packed[:-9])
    assert "a.csv.gz is damaged or incomplete" in lines(images(str(table)), "red")[0]

    monkeypatch.setattr(limits, "FILE_BYTES", 1 << 20)
    table.write_bytes(gzip.compress(b"a,b\n" * (1 << 19)))
    assert "unpacks to over 1 MB" in lines(images(str(table)), "red")[0]


def test_a_site_says_what_empty_cells_and_minus_one_mean(tmp_path: Path):
    cells = ["1.0", "0.0", "", "NA", "-1.0", "unknown"]
    rows = [
        {"file": row["file"], "hot": cell, "wet": 0} for row, cell in zip(good_rows(tmp_path, 6), cells, strict=True)
    ]
    table = write_table(tmp_path / "a.csv", rows)

    def site(**meanings: str) -> Images:
        return images(table, outcome="findings", classes=[*CLASSES, "cold"], **meanings)

    assert lines(site(), "red") == ["a finding has the value -1: hot (in 1 of 6 rows)"]
    assert "many cells are empty, and count as unknown, not as absent: hot" in lines(site(minus_one="absent"), "yellow")

    stated = site(empty_cell="absent", minus_one="present")
    assert stated.examples("train")[1] == [(hot, 0, -1) for hot in (1, 0, 0, 0, 1, -1)]
    assert lines(stated, "yellow") == ["cold is not labelled here"]
    assert [hot for hot, *_ in site(empty_cell="unknown", minus_one="unknown").examples("train")[1]] == [1, 0] + [
        -1
    ] * 4


def test_a_site_trains_on_some_of_its_structures_and_needs_all_of_the_recipes(tmp_path: Path):
    image, mask = scan()
    save(image, tmp_path / "imagesTr" / "a.nii")
    save(mask, tmp_path / "labelsTr" / "a.nii")
    save(image, tmp_path / "imagesTs" / "b.nii")
    dataset = {"modality": {"0": "MRI"}, "labels": {"0": "background", "1": "left", "2": "right"}, "training": []}
    (tmp_path / "dataset.json").write_text(json.dumps(dataset))

    def site(*classes: str) -> Any:
        return load_task("volumes", PLAN | {"folder": str(tmp_path), "classes": classes, "test_share": 0})

    both, right = (task.examples_of("train")[0].arrays[1] for task in (site("left", "right"), site("right")))
    assert right.any() and (right == (both == 2)).all()
    assert "not in the recipe, and so background: left" in lines(site("right"), "green")
    assert not lines(site("right"), "yellow")
    with pytest.raises(OperatorError, match="must include the recipe's: background, right, spleen"):
        site("right", "spleen").data("train")


@pytest.mark.parametrize("file_name", ["007.png", "BloodImage_00007.jpg", "7.bmp"])
def test_a_number_finds_its_file(tmp_path: Path, file_name: str):
    file = picture(tmp_path / file_name, 0)
    for other in ("17.png", "70.png", "2_7.png"):
        picture(tmp_path / other, 1)
    site = images(write_table(tmp_path / "a.csv", [{"file": 7, "label": "hot"}]))
    assert site.examples_of("train")[0].case.files == (file,)


@pytest.mark.parametrize("image", ["100.bmp", "100.tif"])
def test_a_mask_beside_an_image_of_another_format_is_not_taken_for_it(tmp_path: Path, image: str):
    picture(tmp_path / image, 0)
    picture(tmp_path / "100.png", 1)
    table = write_table(tmp_path / "a.csv", [{"file": 100, "label": "hot"}])
    assert lines(images(table), "red") == ["several files have a row's name: row 2"]


def test_copies_that_the_hash_has_separated_never_stop_the_site(tmp_path: Path):
    for number in range(40):
        picture(tmp_path / "hot" / f"{number}.png", number // 2)
    site = Images(folder=str(tmp_path), classes=CLASSES, size=8, test_share=0.5)
    trained, tested = ({int(Path(name).stem) // 2 for name in names(site, split)} for split in ("train", "test"))
    assert trained.isdisjoint(tested) and len(trained | tested) == 20
    assert site.omitted()["left_out"] == 40 - len(site.site.examples) > 5


def test_the_cases_of_an_ignored_label_or_folder_are_left_out(tmp_path: Path):
    for seed, name in enumerate(("TRAIN/hot/a.png", "TRAIN/dry/b.png", "TEST_SIMPLE/wet/c.png")):
        picture(tmp_path / name, seed)
    options = {"folder": str(tmp_path), "classes": CLASSES, "size": 8}
    with pytest.raises(OperatorError, match="list it in the option ignore"):
        names(Images(**options))
    site = Images(**options, ignore=["Dry", "TEST_SIMPLE"])
    assert (names(site), site.omitted()["left_out"], lines(site, "yellow")) == (["TRAIN/hot/a.png"], 2, [])


def test_positions_name_the_columns_of_a_table_without_a_header(tmp_path: Path):
    rows = good_rows(tmp_path, 3)
    (tmp_path / "labels").write_text(
        "".join(f"{number}\t{row['file']}\t\n" for number, row in zip("212", rows, strict=True))
    )
    site = images(str(tmp_path / "labels"), classes=[1, 2], label=1, columns={"file": 2})
    assert (site.labels("train"), lines(site, "yellow")) == ([1, 0, 1], [])


@pytest.mark.parametrize("wrap", [lambda rows: dict(enumerate(rows)), lambda rows: {"version": 2, "data": rows}])
def test_a_json_object_can_hold_the_rows(tmp_path: Path, wrap: Any):
    (tmp_path / "a.json").write_text(json.dumps(wrap(good_rows(tmp_path, 3)), indent=1))
    assert images(str(tmp_path / "a.json")).labels("train") == [0, 1, 0]

    (tmp_path / "a.json").write_text('{\n "1": {"file": "0.png"},\n}')
    assert "a.json is not JSON in UTF-8" in lines(images(str(tmp_path / "a.json")), "red")[0]


@pytest.mark.release
def test_a_simulation_warns_once_and_computes_features_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
):
    table = write_table(tmp_path / "a.csv", [row | {"patient": "x"} for row in good_rows(tmp_path, 6)])
    options = tiny_base(tmp_path / "bases") | {"table": table, "classes": CLASSES, "test_share": 0}
    first = Images(**options).data("train")
    monkeypatch.setattr(Images, "batch", None)
    assert Images(**options).data("train").tensors[0].equal(first.tensors[0])
    assert caplog.text.count("the column patient is not used") == 1


@pytest.mark.parametrize("masks", ["labels", "masks"])
def test_scans_need_neither_the_suffix_tr_nor_a_dataset_file(tmp_path: Path, masks: str):
    image, mask = scan(0)
    save(image, tmp_path / "images" / "a.nii.gz")
    save(mask, tmp_path / masks / "a.nii.gz")

    def site() -> Any:
        return load_task("volumes", PLAN | {"folder": str(tmp_path), "test_share": 0})

    assert {*site().examples_of("train")[0].arrays[1].flat} == {0, 1, 2}
    (warning,) = lines(site(), "yellow")
    (tmp_path / "dataset.json").write_text(warning.partition("assumed: ")[2])
    assert not lines(site(), "yellow") and names(site()) == ["images/a"]


@pytest.mark.release
def test_a_simulation_takes_a_recipe_for_a_built_in_task(tmp_path: Path):
    table = write_table(tmp_path / "a.csv", good_rows(tmp_path, 12))
    model = tiny_base(tmp_path / "bases") | {"classes": CLASSES}
    options = ["-o", f"table={table}", "-o", f"bases={model.pop('bases')}"]
    keys = "".join(f"{key} = {json.dumps(value)}\n" for key, value in model.items())
    (tmp_path / "r.toml").write_text(f'name = "r"\ntask = "images"\nrounds = 2\n[model]\n{keys}')

    done = murmur("simulate", "images", "--recipe", tmp_path / "r.toml", "--clients", 3, "--no-store", *options)
    assert done.code == 0 and "2 rounds in" in done.out and "masked" in done.out
    assert " s, sequential\n" in done.out and "preparing the clients" in done.err


def test_masks_beside_their_images_are_left_out_however_many_they_are(tmp_path: Path):
    for seed, name in enumerate(("a (1).jpg", "a (1)_mask.png", "a (1)_mask_1.png", "face_mask.png")):
        picture(tmp_path / "hot" / name, seed)
    site = Images(folder=str(tmp_path), classes=CLASSES, size=8, test_share=0)
    assert (names(site), site.omitted()["left_out"]) == (["hot/a (1).jpg", "hot/face_mask.png"], 2)


def test_a_list_that_names_no_finding_is_shown_and_can_be_ignored(tmp_path: Path):
    rows = [row | {"label": label} for row, label in zip(good_rows(tmp_path, 3), ("hot", "todo", "wet"), strict=True)]
    table = write_table(tmp_path / "a.csv", rows)
    assert "not in the recipe, and so none of its findings: todo" in lines(images(table, outcome="findings"), "green")
    assert names(images(table, outcome="findings", ignore=["todo"])) == ["0.png", "2.png"]


def test_a_site_without_a_usable_case_says_why(tmp_path: Path):
    table = write_table(tmp_path / "a.csv", [row | {"label": ""} for row in good_rows(tmp_path, 2)])
    with pytest.raises(OperatorError, match="no case can be used, because a case has no label"):
        names(images(table))


def test_the_files_of_channels_are_found_by_their_names(tmp_path: Path):
    files = [tmp_path / f"t1x_{name}.nii.gz" for name in ("T1", "t1ce", "flair")]
    for file in files:
        file.touch()
    assert channel_files(files[0], ["t1", "FLAIR", "T1ce"]) == (files[0], files[2], files[1])
    assert channel_files(files[0], ["t1", "t2"]) == (files[0],)
