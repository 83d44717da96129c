"""Files as a viewer shows them, and the classes and checks of `images`, without a base."""

import shutil

import numpy as np
import pytest
from PIL import Image
from pydicom import Dataset, uid

from murmur.clients.agent.failure_report import describe
from murmur.protocol.errors import OperatorError
from murmur.tasks.images import Images
from murmur.tasks.imaging.image_files import read_image
from murmur.tasks.imaging.scan_files import Unusable
from murmur.tasks.reading.examples import Case, fingerprint
from murmur.tasks.reading.problems import Problems

from .dicom_files import lookup_table
from .scans import dicom, images

GRAY = np.array([[0, 51, 102], [153, 204, 255]], np.uint8)  # transposed, it would have another shape


def gray(file, window=None):
    return np.asarray(read_image(file, window))[..., 0].tolist()


def test_dicom_is_rescaled_windowed_and_inverted(tmp_path):
    stored, file = GRAY.astype(np.uint16) * 2 + 1000, tmp_path / "I10"
    units = {"RescaleSlope": 0.5, "RescaleIntercept": -600}  # -100 to 155
    assert gray(dicom(file, stored)) == GRAY.tolist()
    assert gray(dicom(file, stored, "MONOCHROME1")) == (255 - GRAY).tolist()
    assert gray(dicom(file, stored, **units), (-100, 665)) == (GRAY // 3).tolist()
    window = {"WindowCenter": [28, 0], "WindowWidth": [52, 9]}  # 2 to 53
    assert gray(dicom(file, stored, **units, **window)) == [[0, 0, 0], [255, 255, 255]]
    sigmoid = {"WindowCenter": 2, "WindowWidth": 204, "VOILUTFunction": "SIGMOID"}
    assert gray(dicom(file, stored, **units, **sigmoid))[0] == [30, 69, 128]  # 255 / (1 + e²), 255 / (1 + e), half
    assert gray(dicom(file, np.stack([GRAY] * 3, 2), "RGB")) == GRAY.tolist()
    with pytest.raises(Unusable, match="several frames"):
        read_image(dicom(file, np.stack([stored, stored])))


def test_enhanced_files_padding_and_an_inverse_presentation_are_shown_as_a_viewer_does(tmp_path):
    stored, file = GRAY.astype(np.int16) * 2 + 1000, tmp_path / "I10"
    units, window, groups = Dataset(), Dataset(), Dataset()
    units.RescaleSlope, units.RescaleIntercept, window.WindowCenter, window.WindowWidth = 0.5, -600, 28, 52
    groups.PixelValueTransformationSequence, groups.FrameVOILUTSequence = [units], [window]
    for name in ("SharedFunctionalGroupsSequence", "PerFrameFunctionalGroupsSequence"):
        assert gray(dicom(file, stored, **{name: [groups]})) == [[0, 0, 0], [255, 255, 255]]
        assert gray(file, (-100, 665)) == (GRAY // 3).tolist()
    assert gray(dicom(file, stored, PresentationLUTShape="INVERSE")) == (255 - GRAY).tolist()
    assert gray(dicom(file, stored, "MONOCHROME1", PresentationLUTShape="INVERSE")) == (255 - GRAY).tolist()
    padded = np.vstack([stored, np.int16([-2000, -2000, -2000])])
    assert gray(dicom(file, padded, PixelPaddingValue=-2000)) == [*GRAY.tolist(), [0, 0, 0]]


@pytest.mark.parametrize(
    ("stored", "tags"),
    [
        (GRAY, {"RescaleSlope": "", "RescaleIntercept": ""}),
        (GRAY // 3, {"RescaleSlope": 3, "RescaleIntercept": ""}),
        (GRAY // 3, {"RescaleSlope": 3}),
        (GRAY.astype(np.uint16) + 1000, {"RescaleIntercept": -1000}),
    ],
)
def test_an_empty_or_missing_part_of_the_rescaling_changes_nothing(tmp_path, stored, tags):
    assert gray(dicom(tmp_path / "a.dcm", stored, **tags), (0, 255)) == GRAY.tolist()


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        (uid.XRayAngiographicImageStorage, GRAY),
        (uid.XRayRadiofluoroscopicImageStorage, GRAY),
        (uid.ComputedRadiographyImageStorage, GRAY // 3),
    ],
)
def test_the_modality_lut_of_angiography_and_fluoroscopy_is_not_for_display(tmp_path, kind, expected):
    tags = {"ModalityLUTSequence": lookup_table(np.arange(256) // 3), "WindowCenter": 128, "WindowWidth": 256}
    assert gray(dicom(tmp_path / "a.dcm", GRAY, SOPClassUID=kind, **tags)) == expected.tolist()


RAMP = np.arange(6, dtype=np.uint16).reshape(2, 3) * 800


@pytest.mark.parametrize(
    "tags",
    [
        {"RescaleSlope": "0.0001", "RescaleIntercept": "0", "WindowCenter": "0.2", "WindowWidth": "0.4"},
        {"RescaleSlope": "0.0005", "RescaleIntercept": "0", "WindowCenter": "1", "WindowWidth": "2"},
        {"WindowCenter": "0", "WindowWidth": "0"},
    ],
)
def test_a_narrow_or_empty_window_keeps_the_contrast(tmp_path, tags):
    assert gray(dicom(tmp_path / "a.dcm", RAMP, **tags)) == GRAY.tolist()


def test_a_picture_that_became_blank_is_refused_until_the_recipe_has_a_window(tmp_path):
    file = dicom(tmp_path / "a.dcm", RAMP, WindowCenter="-500", WindowWidth="100")
    with pytest.raises(Unusable, match="its picture is blank"):
        read_image(file)
    assert gray(file, (0, 4000)) == GRAY.tolist()

    Image.fromarray(np.stack([0 * GRAY, GRAY], 2), "LA").save(tmp_path / "a.png")  # black ink on a transparent page
    with pytest.raises(Unusable, match="its picture is blank"):
        read_image(tmp_path / "a.png")


def test_a_marker_that_takes_all_contrast_is_reported_until_the_recipe_has_a_window(tmp_path):
    values = np.random.default_rng(0).integers(0, 1000, (20, 20), np.uint16)
    values[0, 0] = 65535
    (tmp_path / "dark").mkdir()
    Image.fromarray(values).save(tmp_path / "dark" / "a.png")
    for window, is_faint in ((None, True), ((500, 502), True), ((0, 1000), False)):
        line = next(task(folder=str(tmp_path), window=window).findings(False))
        assert (line.said == "an image has almost no contrast: dark/a.png") == is_faint


def test_16_bits_are_scaled_and_not_cut_off(tmp_path):
    Image.fromarray(GRAY.astype(np.uint16) * 16).save(tmp_path / "a.png")
    assert gray(tmp_path / "a.png") == GRAY.tolist() and gray(tmp_path / "a.png", (0, 12240)) == (GRAY // 3).tolist()


def test_a_photo_is_turned_upright(tmp_path):
    (exif := Image.Exif())[0x0112] = 6  # turn it clockwise
    Image.fromarray(np.rot90(GRAY)).save(tmp_path / "a.jpg", exif=exif, quality=100)
    np.testing.assert_allclose(gray(tmp_path / "a.jpg"), GRAY, atol=2)


def task(**options):
    return Images(classes=["dark", "gray", "light"], size=16, **options)


def test_a_site_without_a_class_numbers_the_others_as_the_recipe_does(tmp_path):
    site = task(folder=str(images(tmp_path, ("gray", "light"))))
    assert site.labels("test") == [1, 1, 2, 2]
    assert [line.said for line in site.findings(False)] == [
        'to keep this reading, add to the options: pattern = "*/{label}/*"',
        "train 8, test 4; no person is known, so splits and intervals assume independent examples",
        "dark 0, gray 6, light 6",
    ]


def test_folders_and_tables_from_windows_give_the_same_classes(tmp_path):
    (images(tmp_path, ("light",)) / "test").rename(tmp_path / "Valid")
    (tmp_path / "Valid" / "light").rename(tmp_path / "Valid" / "LIGHT")
    (tmp_path / "Valid" / "desktop.ini").touch()
    assert task(folder=str(tmp_path)).labels("validation") == [2, 2]
    rows = [
        "file,label,split,patient_id",
        r"Valid\LIGHT\miller0.png,Light,Test,7",
        "gone.png,light,test,8",
        "a,lihgt,test,9",
    ]
    (tmp_path / "labels.csv").write_text("\n".join(rows))
    site = task(table=str(tmp_path / "labels.csv"))
    assert [(example.target, example.split) for example in site.site.examples] == [(2, "test")]
    assert [line.said for line in site.findings(False)][:3] == [
        "a class is not in the recipe's [model]: a ('lihgt')",
        "a file does not exist: gone.png",
        "these columns are not used: patient_id",
    ]


def test_a_table_keeps_each_person_in_one_split(tmp_path):
    files = [file.relative_to(tmp_path) for file in images(tmp_path).rglob("*.png")]
    rows = [f"{file};{file.parent.name};{file.stem}" for file in files]
    (tmp_path / "labels.csv").write_text("\n".join(["File;Label;Person", *rows]))
    train, test = (task(table=str(tmp_path / "labels.csv")).groups(split) for split in ("train", "test"))
    assert len(train + test) == 18 and len({*train}) + len({*test}) == 4
    (tmp_path / "labels.csv").write_text("\n".join(["file;label;person", rows[0], ";;", *rows[1:]]))
    assert next(task(table=str(tmp_path / "labels.csv")).findings(False)).said == "labels.csv: 1 empty row was left out"
    (tmp_path / "labels.csv").write_text("\n".join(["file;label;person", f"{files[0]};dark;", *rows[1:]]))
    with pytest.raises(OperatorError, match="a row has no person"):
        task(table=str(tmp_path / "labels.csv")).data("train")


def test_a_window_that_would_invert_images_is_refused():
    with pytest.raises(OperatorError, match="the lowest and the highest"):
        task(window=[400, 40])


@pytest.mark.parametrize(
    ("source", "copy", "rule"),
    [
        ("train/dark/miller0.png", "train/gray/miller9.png", "the same image has different labels"),
        ("train/dark/miller0.png", "train/miller9/a.png", "a class is not in the recipe"),
        ("train/dark/miller0.png", "miller9.png", "folder and name have no class"),
        (__file__, "train/dark/miller9.png", "can't be read"),
        (__file__, "train/dark/miller9.dcm", "can't be read"),
    ],
    ids=["duplicate", "class", "no class", "png", "dicom"],
)
def test_a_bad_file_is_refused_and_only_the_check_names_it(tmp_path, source, copy, rule):
    (images(tmp_path) / copy).parent.mkdir(exist_ok=True)
    shutil.copyfile(tmp_path / source, tmp_path / copy)
    site = task(folder=str(tmp_path))
    (line,) = (line.said for line in site.findings(False) if line.level == "red")
    assert rule in line and "miller9" in line
    with pytest.raises(OperatorError, match=rule) as error:
        site.data("train")
    assert all("miller" not in describe(error.value, share=share)[1] for share in (True, "place"))


def test_a_gray_image_gives_the_same_input_however_it_was_saved(tmp_path):
    gray = Image.fromarray(np.random.default_rng(0).integers(0, 256, (37, 53), np.uint8))
    expected = np.asarray(gray.convert("RGB").resize((16, 16), Image.Resampling.BICUBIC))
    originals = set()
    for mode in ("L", "LA", "RGB", "RGBA"):
        gray.convert(mode).save(file := tmp_path / f"{mode}.png")
        read = Images(size=16).read_input(Case(name=mode, cells={}, files=(file,)), Problems())
        np.testing.assert_array_equal(read.arrays[0], expected)
        originals.add(read.original)
    assert len(originals) == 1


def test_images_that_differ_in_any_one_value_are_no_copies():
    pixels = np.zeros((8, 8, 3), np.uint8)
    changed = np.eye(pixels.size, dtype=np.uint8).reshape(-1, *pixels.shape)
    assert len({*map(fingerprint, [pixels, pixels.reshape(4, 16, 3), *changed])}) == 2 + pixels.size
    assert fingerprint(np.asfortranarray(changed[5])) == fingerprint(changed[5])
