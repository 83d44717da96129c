"""Parquet files that contain their images, as Hugging Face publishes them."""

import io
import json
from pathlib import Path
from typing import Any

import duckdb
import numpy as np
import pytest
from PIL import Image

from murmur.tasks.images import Images
from murmur.tasks.reading.problems import Problems

pytestmark = pytest.mark.slow

IMAGE = "STRUCT(bytes BLOB, path VARCHAR)"


def png(gray: int) -> bytes:
    """An image whose first pixel has this value."""
    file = io.BytesIO()
    Image.fromarray(np.arange(gray, gray + 128, 2, np.uint8).reshape(8, 8)).save(file, "PNG")
    return file.getvalue()


def write(file: Path, labels: dict[int, int], *, names=("wet", "hot"), column="label", image_type=IMAGE) -> str:
    """`labels` has the label of each gray value. All images have the same original name."""
    file.parent.mkdir(parents=True, exist_ok=True)
    metadata = json.dumps({"info": {"features": {"image": {"_type": "Image"}, column: {"names": names}}}})
    with duckdb.connect() as connection:
        connection.execute(f"CREATE TABLE t (image {image_type}, {column} BIGINT)")
        for gray, label in labels.items():
            image = png(gray) if image_type == "BLOB" else {"bytes": png(gray), "path": "a.png"}
            connection.execute("INSERT INTO t VALUES (?, ?)", [image, label])
        connection.execute(f"COPY t TO '{file}' (KV_METADATA {{huggingface: '{metadata}'}})")
    return str(file)


def images(**options: Any) -> Images:
    return Images(**{"classes": ["hot", "wet"], "size": 8, "test_share": 0} | options)


def read(site: Images, split: str = "train") -> dict[int, str]:
    return {int(example.arrays[0][0, 0, 0]): site.caption(example) for example in site.examples_of(split)}


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize("layout", [{}, {"column": "labels"}, {"image_type": "BLOB"}])
def test_each_image_gets_the_class_that_the_file_names(tmp_path: Path, layout: dict[str, Any]):
    site = images(file=write(tmp_path / "a.parquet", {10: 0, 20: 1, 30: 0}, **layout))
    assert read(site) == {10: "wet", 20: "hot", 30: "wet"}
    assert not site.site.problems.notes and not site.site.problems.warnings
    assert len(site.new_examples(site.new_cases(tmp_path / "a.parquet", Problems()), Problems())) == 3


@pytest.mark.parametrize(
    ("names", "options", "first_class"),
    [
        (("wet", "hot"), {"label_map": {"0": "hot", "1": "wet"}}, "hot"),
        (("wet", "hot"), {"classes": ["0", "1"]}, "0"),
        (("1", "2"), {"classes": ["1", "2"]}, "1"),
    ],
)
def test_numbers_and_names_are_not_confused(tmp_path: Path, names: Any, options: dict[str, Any], first_class: str):
    assert read(images(file=write(tmp_path / "a.parquet", {10: 0, 20: 1}, names=names), **options))[10] == first_class


def test_a_folder_has_all_parts_and_their_splits(tmp_path: Path):
    first = write(tmp_path / "data" / "train-00000-of-00002.parquet", {10: 0})
    write(tmp_path / "data" / "train-00001-of-00002.parquet", {20: 1})
    write(tmp_path / "data" / "test-00000-of-00001.parquet", {30: 1})
    (tmp_path / "README.md").touch()
    site = images(folder=str(tmp_path))
    assert (read(site), read(site, "test")) == ({10: "wet", 20: "hot"}, {30: "hot"})
    assert not site.site.problems.notes and "one of several parts" in str(images(file=first).site.problems.notes)


def test_training_images_are_held_out_if_the_test_has_no_labels(tmp_path: Path):
    write(tmp_path / "train.parquet", {10: 0})
    write(tmp_path / "test.parquet", {30: -1})
    assert read(images(folder=str(tmp_path), test_share=0.999), "test") == {10: "wet"}


def test_two_versions_of_a_data_set_are_not_mixed(tmp_path: Path):
    write(tmp_path / "full" / "train.parquet", {10: 0})
    write(tmp_path / "cropped" / "train.parquet", {20: 0})
    assert "several folders have Parquet files" in str(images(folder=str(tmp_path)).site.problems.errors)
