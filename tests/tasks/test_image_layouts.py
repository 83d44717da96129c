"""Folders of images as they are published: with further levels, masks, documents, copies, and labels in names."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image

from murmur.protocol.errors import OperatorError
from murmur.tasks.images import Images
from murmur.tasks.imaging.image_files import read_image
from murmur.tasks.reading.problems import Unusable

from .scans import picture, write_table


def make(folder: Path, *names: str) -> str:
    for seed, name in enumerate(names):
        picture(folder / name, seed)
    return str(folder)


def images(**options: Any) -> Images:
    return Images(**{"classes": ["hot", "wet"], "size": 8, "test_share": 0} | options)


def read(site: Images) -> list[str]:
    examples = [*site.examples_of("train"), *site.examples_of("validation"), *site.examples_of("test")]
    return [f"{example.split} {site.caption(example)} {example.case.files[0].name}" for example in examples]


def lines(site: Images, level: str) -> list[str]:
    return [line.said for line in site.findings(False) if line.level == level]


@pytest.mark.parametrize(
    "names",
    [
        ("set/train/hot/a.png", "set/test/wet/b.png"),
        ("seg_train/seg_train/hot/a.png", "seg_test/seg_test/wet/b.png"),
        ("TrainingSet/lung/hot/a.png", "TestSet/colon/wet/p1/b.png"),
    ],
)
def test_classes_and_splits_are_found_at_any_depth_and_documents_are_no_cases(tmp_path: Path, names: tuple[str, ...]):
    site = images(folder=make(tmp_path, *names))
    (tmp_path / "README.md").touch()
    (tmp_path / names[0]).with_suffix(".xml").touch()
    assert read(site) == ["train hot a.png", "test wet b.png"] and not lines(site, "yellow")


def test_a_folder_of_masks_is_left_out(tmp_path: Path):
    site = images(folder=make(tmp_path, "hot/images/a.png", "hot/masks/a.png"))
    assert read(site) == ["train hot a.png"] and site.omitted()["left_out"] == 1


def test_a_file_with_the_name_of_a_photo_is_left_out_only_if_it_looks_like_a_mask(tmp_path: Path):
    folder = make(tmp_path, "hot/a.jpg", "wet/b.jpg", "wet/b.png")
    Image.fromarray(np.tri(20, dtype=np.uint8) * 255).save(tmp_path / "hot/a.png")
    assert read(images(folder=folder)) == ["train hot a.jpg", "train wet b.jpg", "train wet b.png"]


def test_an_illustration_beside_the_classes_is_left_out(tmp_path: Path):
    site = images(folder=make(tmp_path, "overview.png", *(f"hot/{number}.png" for number in range(60))))
    assert len(read(site)) == 60 and site.omitted()["left_out"] == 1


def test_a_repeated_folder_is_read_once_and_another_one_is_reported_until_it_is_ignored(tmp_path: Path):
    make(tmp_path / "again", "hot/a.png")
    folder = make(tmp_path, "hot/a.png", "augmented/hot/b.png")
    assert lines(images(folder=folder), "yellow") == ["a class has several folders, which are all used"]
    site = images(folder=folder, ignore=["augmented"])
    assert read(site) == ["train hot a.png"] and not lines(site, "yellow")


def test_names_are_labels_and_a_test_without_labels_is_replaced(tmp_path: Path):
    site = images(folder=make(tmp_path, "train/hot.1.jpg", "train/wet.2.jpg", "test1/1.jpg"), test_share=0.999)
    assert read(site) == ["test hot hot.1.jpg", "test wet wet.2.jpg"] and not lines(site, "yellow")


def test_a_name_that_only_contains_a_class_is_not_its_label(tmp_path: Path):
    assert lines(images(folder=make(tmp_path, "hot_1.png", "not_hot_2.png")), "red")


def test_a_pattern_and_a_map_give_the_labels_as_the_refusal_says(tmp_path: Path):
    folder = make(tmp_path, "x/CXR_01_0.png", "x/CXR_02_1.png")
    with pytest.raises(OperatorError, match="pattern to the files"):
        read(images(folder=folder))
    with pytest.raises(OperatorError, match="set the option label_map"):
        read(images(folder=folder, label=r"_(\d)\.png"))
    for options in ({"label": r"_(\d)\.png"}, {"pattern": "x/CXR_{person}_{label}.png"}):
        site = images(folder=folder, label_map={"0": "hot", "1": "wet"}, **options)
        assert read(site) == ["train hot CXR_01_0.png", "train wet CXR_02_1.png"]


def test_a_star_maps_all_other_labels_but_no_missing_one(tmp_path: Path):
    make(tmp_path, "0.png", "1.png", "2.png")
    rows = [{"file": f"{n}.png", "label": label} for n, label in enumerate(("hot", "left PTB", "NA"))]
    options: dict[str, Any] = {"table": write_table(tmp_path / "a.csv", rows), "label_map": {"*": "wet"}}
    assert lines(images(**options), "red") == ["a class is not in the recipe's [model]: 2.png ('NA')"]
    assert read(images(**options, ignore=["NA"])) == ["train hot 0.png", "train wet 1.png"]
    with pytest.raises(OperatorError, match="label_map has 'dry'"):
        images(label_map={"a": "dry"})


def test_copies_in_published_splits_stay_in_the_test_data_unless_little_else_remains(tmp_path: Path):
    make(tmp_path, "test/hot/a.png", "test/hot/b.png")
    folder = make(tmp_path, "train/hot/c.png")
    assert lines(images(folder=folder), "red")[0].startswith("most of the training data is also in the test")
    picture(tmp_path / "train/hot/d.png", 9)
    site = images(folder=folder)
    assert read(site) == ["train hot d.png", "test hot a.png", "test hot b.png"] and site.omitted()["left_out"] == 1


def two_tables(folder: Path) -> dict[str, str]:
    table = write_table(folder / "a.csv", [{"file": "x_1", "label": "hot"}])
    return {"table": table, "test_file": write_table(folder / "b.csv", [{"file": "x_1", "label": "wet"}])}


def test_equal_names_are_found_in_the_folders_of_their_splits(tmp_path: Path):
    make(tmp_path, "a. Training Set/x_1.png", "b. Testing Set/x_1.jpg")
    assert read(images(**two_tables(tmp_path))) == ["train hot x_1.png", "test wet x_1.jpg"]


def test_the_test_can_have_a_folder_of_its_own_as_the_refusal_says(tmp_path: Path):
    make(tmp_path, "one/x_1.png", "two/x_1.jpg")
    options = two_tables(tmp_path) | {"folder": str(tmp_path / "one")}
    with pytest.raises(OperatorError, match="set the option test_folder"):
        read(images(**options))
    assert read(images(**options, test_folder=str(tmp_path / "two"))) == ["train hot x_1.png", "test wet x_1.jpg"]


def test_a_test_folder_needs_no_table(tmp_path: Path):
    make(tmp_path, "one/hot/a.png", "two/wet/b.png")
    site = images(folder=str(tmp_path / "one"), test_folder=str(tmp_path / "two"), test_share=0.999)
    assert read(site) == ["train hot a.png", "test wet b.png"]


def test_a_number_finds_its_file_in_a_repeated_folder_and_that_is_said_once(tmp_path: Path):
    for folder in ("part", "copy"):
        make(tmp_path / folder, "scan_007.png", "scan_008.png")
    site = images(table=write_table(tmp_path / "a.csv", [{"file": n, "label": "hot"} for n in (7, 8)]))
    assert len(read(site)) == 2 and sum("stands for the file" in line for line in lines(site, "green")) == 1


def test_only_columns_that_may_name_people_or_splits_get_a_warning(tmp_path: Path):
    make(tmp_path, "0.png", "1.png")
    rows = [{"id": n, "file": f"{n}.png", "label": "hot", "age": 50, "lesion_id": "L1"} for n in range(2)]
    site = images(table=write_table(tmp_path / "a.csv", rows))
    assert lines(site, "yellow") == ["a.csv: the column lesion_id is not used"]
    assert "these columns are not used: id, age" in lines(site, "green")


def test_findings_have_the_accuracy_of_their_most_common_answers(tmp_path: Path):
    make(tmp_path, "0.png", "1.png", "2.png")
    rows = [{"file": f"{n}.png", "hot": int(n > 0), "wet": (0, 0, "")[n]} for n in range(3)]
    site = images(table=write_table(tmp_path / "a.csv", rows), outcome="findings")
    targets = torch.tensor(site.examples("train")[1])
    assert site.metrics(torch.zeros(3, 2), targets)["majority_accuracy"] == (4, 5)


def test_a_tiff_file_gives_the_picture_of_a_png_file_or_is_refused(tmp_path: Path):
    values = np.arange(192).reshape(8, 8, 3)
    for image in (Image.fromarray(values.astype("u1")), Image.fromarray(100 * values[..., 0].astype("u2"))):
        image.save(tmp_path / "a.tif")
        image.save(tmp_path / "a.png")
        assert read_image(tmp_path / "a.tif").tobytes() == read_image(tmp_path / "a.png").tobytes()

    Image.fromarray(values[..., 0].astype("f4")).save(tmp_path / "a.tif")
    with pytest.raises(Unusable, match="neither 8 bits nor 16"):
        read_image(tmp_path / "a.tif")


def test_a_column_for_each_class_gives_the_label(tmp_path: Path):
    make(tmp_path, "0.png", "1.png")
    rows = [{"file": "0", "HOT": "0.0", "WET": "1.0"}, {"file": "1", "HOT": "1.0", "WET": "0.0"}]
    assert read(images(table=write_table(tmp_path / "a.csv", rows))) == ["train wet 0.png", "train hot 1.png"]
    rows[1]["WET"] = "1.0"
    assert "'hot and wet'" in lines(images(table=write_table(tmp_path / "a.csv", rows)), "red")[0]


@pytest.mark.parametrize("shape", [(8, 8), (8, 8, 1), (8, 8, 3)])
def test_the_rows_of_arrays_are_images(tmp_path: Path, shape: tuple[int, ...]):
    pixels = np.random.default_rng(0).integers(0, 256, (4, *shape), np.uint8)
    file = tmp_path / "a.npz"
    np.savez_compressed(file, train_images=pixels, train_labels=[[0], [1], [1], [0]], x_test=pixels[:1], y_test=[0])
    site = images(file=str(file), label_map={"0": "hot", "1": "wet"})
    assert read(site) == ["train wet a.npz", "train wet a.npz", "train hot a.npz", "test hot a.npz"]
    assert (site.examples_of("train")[1].arrays[0] == pixels[2].reshape(8, 8, -1)).all()


@pytest.mark.parametrize("form", ["bytes", "floats up to 1", "integers", "colors first", "one-hot labels"])
def test_images_and_their_labels_may_each_have_a_file(tmp_path: Path, form: str):
    pixels = np.random.default_rng(0).integers(0, 256, (4, 8, 8, 3), np.uint8)
    stored = {"floats up to 1": pixels / 255, "integers": pixels.astype(int), "colors first": np.moveaxis(pixels, 3, 1)}
    labels = np.eye(2)[[0, 1, 1, 1]] if form == "one-hot labels" else np.array([0, 1, 1, 1])
    for split, rows in (("train", slice(3)), ("test", slice(3, 4))):
        np.save(tmp_path / f"x_{split}.npy", stored.get(form, pixels)[rows])
        np.save(tmp_path / f"y_{split}.npy", labels[rows])

    files = {"file": str(tmp_path / "x_train.npy"), "test_file": str(tmp_path / "x_test.npy")}
    assert "set the option label to their .npy file" in lines(images(**files), "red")[0]

    site = images(**files, label="y_train.npy", label_map={"0": "hot", "1": "wet"})
    assert read(site) == [*(f"train {name} x_train.npy" for name in ("hot", "wet", "wet")), "test wet x_test.npy"]
    assert (site.examples_of("test")[0].arrays[0] == pixels[3]).all() and not lines(site, "yellow")


@pytest.mark.parametrize(
    ("pixels", "labels", "problem"),
    [
        (np.array([{}]), [0], "Python objects"),
        (np.full((1, 8, 8), -0.5), [0], "scale them to the range from 0 to 255"),
        (np.zeros((2, 8, 8), np.uint8), [0], "the shape (1,) for 2 images"),
        (np.zeros((1, 8, 8), np.uint8), [[1, 1]], 'outcome = "findings"'),
    ],
)
def test_arrays_that_would_be_misread_are_refused(tmp_path: Path, pixels: Any, labels: list[Any], problem: str):
    np.save(tmp_path / "x.npy", pixels)
    np.save(tmp_path / "y.npy", labels)
    assert problem in lines(images(file=str(tmp_path / "x.npy"), label="y.npy"), "red")[0]


def test_a_site_with_only_training_and_validation_data_tests_on_the_latter(tmp_path: Path, caplog: Any):
    folder = make(tmp_path, "train/hot/a.png", "train/wet/b.png", "val/wet/c.png")
    site = Images(classes=("hot", "wet"), size=8, folder=folder)
    assert len(site.examples_of("train")) == 2 and site.examples_of("test") == site.examples_of("validation") != []
    assert "train 2, validation 1" in caplog.text and "the validation data is also the test data" in caplog.text
    assert not images(folder=folder, test_share=0).examples_of("test")


def test_arrays_of_objects_or_scans_are_refused(tmp_path: Path):
    np.savez(tmp_path / "a.npz", x=np.array([{}]), y=[0])
    assert "Python objects" in lines(images(file=str(tmp_path / "a.npz")), "red")[0]
    np.savez(tmp_path / "a.npz", x=np.zeros((1, 8, 8, 8), np.uint8), y=[0])
    assert "scans as NIfTI files" in lines(images(file=str(tmp_path / "a.npz")), "red")[0]


def test_the_majority_is_that_of_the_test_data(tmp_path: Path):
    site = images(folder=make(tmp_path, "train/hot/a.png", "train/hot/b.png", "train/hot/c.png", "test/wet/d.png"))
    assert site.metrics(torch.zeros(1, 2), torch.tensor([1]))["majority_accuracy"] == (1, 1)
