"""Findings and numbers, from a table's cells to masked training, evaluation figures and exports."""

import csv
import hashlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from sklearn import metrics
from torch.nn import functional as F

from murmur import load_model, simulate
from murmur.commands.model.onnx import write_onnx
from murmur.protocol.encoding import canonical_json
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.tasks.images import Images
from murmur.tasks.texts import Texts
from murmur.tasks.volumes import Volumes
from tests.recipes import fedavg_recipe

from .cards import card_predict
from .scans import PLAN, dicom, picture, save, scan, tiny_base, write_table
from .tiny_text import make_base

FINDINGS = {"outcome": "findings", "classes": ["hot", "wet"]}
NUMBER = {"outcome": "number", "classes": ["age"], "range": [-20, 100]}


def read(folder: Path, columns: dict[str, list[str]], /, **options: Any) -> Images:
    cells = zip(*columns.values(), strict=True)
    rows = [
        {"file": picture(folder / f"{n}.png", n).name} | dict(zip(columns, row, strict=True))
        for n, row in enumerate(cells)
    ]
    return Images(table=write_table(folder / "a.csv", rows), size=8, test_share=0, **options)


def said(task: Any) -> list[tuple[str, str]]:
    return [(line.level, line.said) for line in task.findings(False)]


def test_an_empty_cell_and_a_missing_column_mean_not_labelled(tmp_path: Path):
    columns = {"HOT": ["1.0", "no", "", "NA"], "Damp": ["", "Yes", "0", ""]}
    site = read(tmp_path, columns, outcome="findings", classes=["hot", "wet", "loud"], columns={"wet": "damp"})
    assert site.examples("train")[1] == [(1, -1, -1), (0, 1, -1), (-1, 0, -1)]
    assert site.omitted()["left_out"] == 1
    assert ("yellow", "loud is not labelled here") in said(site)
    assert said(site)[-1][1] == "present, of the labelled cases: hot 1 of 2, wet 1 of 2, loud 0 of 0"


def test_ticks_are_reported_and_another_label_is_refused(tmp_path: Path):
    lines = said(read(tmp_path, {"hot": ["1", "", "1"], "wet": ["0", "1", "2"]}, **FINDINGS))
    assert lines[0] == ("red", "wet is not 1, 0, yes, no or empty: 2.png")
    assert lines[1] == ("yellow", "many cells are empty, and count as unknown, not as absent: hot")


@pytest.mark.parametrize(
    "lists",
    [
        ["Very_Hot|wet", "No Finding", "loud|WET", ""],
        ["very hot; wet", "none", "loud; wet", "NA"],
        ["['very hot', 'wet']", "[]", "['loud', 'wet']", "unknown"],
    ],
)
def test_a_column_can_list_the_findings(tmp_path: Path, lists: list[str]):
    site = read(tmp_path, {"Tags": lists}, outcome="findings", classes=["very hot", "wet", "dark"], label="tags")
    assert site.examples("train")[1] == [(1, 1, -1), (0, 0, -1), (0, 1, -1)]
    assert ("yellow", "dark is not labelled here") in said(site)


def test_an_empty_list_means_what_the_site_says(tmp_path: Path):
    site = read(tmp_path, {"label": ["hot", "", "wet"]}, empty_cell="absent", **FINDINGS)
    assert site.examples("train")[1] == [(1, 0), (0, 0), (0, 1)]


def test_labels_that_may_be_meant_as_findings_are_reported(tmp_path: Path):
    lines = said(read(tmp_path, {"label": ["0", "1"]}, **FINDINGS))
    assert lines[0] == ("red", "the column label names none of the recipe's findings: '0', '1'")
    lines = said(read(tmp_path, {"label": ["hot", "hot wet", "wett", "wet"]}, **FINDINGS))
    assert lines[0] == ("yellow", "a label resembles a finding, but doesn't count as it: 'hot wet', 'wett'")


def test_columns_of_findings_win_over_a_list(tmp_path: Path):
    site = read(tmp_path, {"label": ["wet", "hot"], "hot": ["1", "0"], "wet": ["0", "1"]}, **FINDINGS)
    assert site.examples("train")[1] == [(1, 0), (0, 1)]


def test_a_class_matches_the_number_that_a_spreadsheet_wrote(tmp_path: Path):
    assert read(tmp_path, {"label": ["0.0", "1.0", "1"]}, classes=[0, 1]).labels("train") == [0, 1, 1]


def test_numbers_are_read_with_decimal_commas_and_checked_against_their_range(tmp_path: Path):
    site = read(tmp_path, {"label": ["-20", "47,5", "", "100"]}, **NUMBER)
    assert site.examples("train")[1] == [(-2,), (0.25,), (2,)] and site.omitted()["left_out"] == 1
    assert said(read(tmp_path, {"label": ["61", "999"]}, **NUMBER))[0] == (
        "red",
        "a label is not from -20 to 100: 1.png",
    )
    assert said(read(tmp_path, {"label": ["61", "61Y"]}, **NUMBER))[0][1].startswith("a label is not a number: ")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"outcome": "number"}, "needs range"),
        ({"classes": ["a"]}, "two or more"),
        ({"outcome": "findings", "classes": ["split"]}, "another column"),
        ({"classes": ["a", "b"], "class_weights": [2]}, "needs 2 numbers"),
        ({"classes": ["none", "left_effusion"], "flips": ["horizontal"]}, "reverse the meaning"),
    ],
)
def test_options_that_contradict_each_other_are_refused(options: dict[str, Any], message: str):
    with pytest.raises(OperatorError, match=message):
        Images(**options)


def test_the_losses_are_those_of_torch_on_the_labelled_cells_with_the_class_weights():
    logits = torch.tensor([[2.0, -1], [0.5, 3], [-2, 1]])
    target = torch.tensor([[1.0, -1], [0, 1], [-1, 0]])
    task = Images(**FINDINGS, class_weights=[1, 3])
    is_labelled = target >= 0
    weights = torch.tensor([1.0, 3]).expand(3, 2)[is_labelled]
    expected = F.binary_cross_entropy_with_logits(logits[is_labelled], target[is_labelled], pos_weight=weights)
    torch.testing.assert_close(task.criterion(logits, target), expected)
    assert task.count(target) == 4 and task.metrics(logits, target)["accuracy"] == (2, 4)

    classes = torch.tensor([0, 1, 1])
    expected = F.cross_entropy(logits, classes, torch.tensor([1.0, 3]))
    torch.testing.assert_close(
        Images(classes=["hot", "wet"], class_weights=[1, 3]).criterion(logits, classes), expected
    )


def test_versions_of_earlier_releases_keep_their_hash_of_the_options():
    """Otherwise they would no longer load."""
    task = Volumes(**PLAN, flips=["foot-head"], class_weights=[2, 1])
    terms = {name: value for name, value in task.agreed().items() if name in (*PLAN, "describe")}
    assert bytes(task.stamped(torch.nn.Identity()).terms.byte()) == hashlib.sha256(canonical_json(terms)).digest()

    assert {*Images.shared_options} - {*Images.free_options, *Images.newer_options} == {
        *("base", "sha256", "tune", "rank", "alpha", "targets", "classes", "size", "window")
    }
    assert {*Texts.shared_options} - {*Texts.free_options, *Texts.newer_options} == {
        *("base", "sha256", "tune", "rank", "alpha", "targets", "classes", "length")
    }


def write_input(kind: str, folder: Path, n: int, level: int) -> dict[str, str]:
    """An input that shows a level from 0 to 3. Texts show it only at their end, and files come in all formats."""
    if kind == "texts":
        return {"text": f"{n % 40} {n // 40} " + "yes " * (n % 7) + f"{10 + level} " * 3}
    values = np.random.default_rng(n).integers(0, 60, (10, 12, 5)) + 60 * level
    if n % 3 == 0:
        return {"file": save(values.astype("f4"), folder / f"{n}.nii.gz", stored="LPS").name}
    if n % 3 == 1:
        return {"file": dicom(folder / f"{n}.dcm", values[..., 0].astype("u2"), PatientID=str(n)).name}
    return {"file": picture(folder / f"{n}.png", n, offset=60 * level).name}


def make_sites(kind: str, folder: Path, options: dict[str, Any], width: int = 16) -> tuple[list[Any], dict[str, Any]]:
    """Three sites. The first doesn't label `wet`. `width` is the number of an image's features."""
    if kind == "texts":
        make_base(folder / "tiny", "bert")
        options = {"base": "tiny", "bases": str(folder), "length": 4} | options
    else:
        options = tiny_base(folder, width) | {"window": [0, 255], "slices": 3, "flips": ["horizontal"]} | options

    sites = []
    for site in range(3):
        rows = []
        for n in range(24 * site, 24 * site + 24):
            level = n % 4
            labels = {"hot": int(level > 1), "wet": int(level > 2) if site else ""}
            labels = labels if options["outcome"] == "findings" else {"label": 20 * level + 5}
            rows.append(write_input(kind, folder, n, level) | labels | {"split": "test" if n % 24 < 8 else "train"})
        table = write_table(folder / f"{site}.csv", rows)
        sites.append((Texts if kind == "texts" else Images)(table=table, **options))
    return sites, options


@pytest.mark.matrix(at_most=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "tune", "outcome"),
    [("images", "head", FINDINGS), ("images", "lora", NUMBER), ("texts", "lora", FINDINGS), ("texts", "head", NUMBER)],
    ids=lambda value: value["outcome"] if isinstance(value, dict) else value,
)
def test_a_masked_model_learns_and_its_figures_and_its_export_agree_with_its_predictions(
    tmp_path: Path, kind: str, tune: str, outcome: dict[str, Any]
):
    sites, options = make_sites(kind, tmp_path, outcome | {"tune": tune})
    metric = "accuracy" if outcome is FINDINGS else "mae"
    lr = 0.12 if (tune, outcome) == ("head", NUMBER) else 0.03  # a number's 16 features are divided by 4
    train = {"optimizer": "AdamW", "lr": lr, "batch_size": 8, "epochs": 3}
    train["precision"] = "fp32"  # as in predictions; the default is bf16 on some processors
    recipe = fedavg_recipe({"name": "tiny", "task": kind, "rounds": 8, "metrics": ["loss", metric], "train": train})
    history = simulate(sites, recipe=recipe, secure=True, backend="sequential")
    history.save(version := tmp_path / "version.safetensors")

    task = type(sites[0])(**options)
    model = load_model(task, version)
    rows, predicted = [], []
    for site in sites:
        task.predict(model, Path(site.table), tmp_path / "out.csv")
        rows += [*csv.DictReader(Path(site.table).read_text().splitlines())][:8]
        predicted += [*csv.DictReader((tmp_path / "out.csv").read_text().splitlines())][:8]

    if outcome is FINDINGS:
        columns = {name: f"p({name})" for name in ("hot", "wet")}
        cells = [(row[name], own[columns[name]]) for row, own in zip(rows, predicted, strict=True) for name in columns]
        truth, risks = np.array([cell for cell in cells if cell[0]], float).T
        assert history.final["accuracy"] == pytest.approx(metrics.accuracy_score(truth, risks > 0.5), abs=1e-4)
        assert history.final["loss"] == pytest.approx(metrics.log_loss(truth, risks), abs=1e-3)
        assert metrics.roc_auc_score(truth, risks) > 0.9
    else:
        columns = {"age": "prediction"}
        truth, numbers = [float(row["label"]) for row in rows], [float(own["prediction"]) for own in predicted]
        assert history.final["mae"] == pytest.approx(metrics.mean_absolute_error(truth, numbers), abs=1e-3)
        assert metrics.r2_score(truth, numbers) > 0.25  # the tiny bases are random

    predict = card_predict(task, model, tmp_path / "export")
    for row, own in zip(rows[:8], predicted, strict=False):
        expected = {name: float(own[column]) for name, column in columns.items()}
        assert predict(row.get("text") or tmp_path / row["file"]) == pytest.approx(expected, abs=1e-4)

    if outcome is NUMBER and kind == "texts":
        import onnxruntime

        write_onnx(task, version, tmp_path / "model.onnx")
        inputs = {name: tensor.numpy() for name, tensor in task.batch([np.array([10, 11, 12, 13])]).items()}
        (output,) = onnxruntime.InferenceSession(tmp_path / "model.onnx").run(None, inputs)
        assert output.item() == pytest.approx(predict("0 1 2 3")["age"], abs=1e-3)


@pytest.mark.release
@pytest.mark.parametrize(
    ("tune", "train"), [("head", {}), *((tune, {"optimizer": "SGD"}) for tune in ("head", "lora", "all"))]
)
def test_a_number_is_learned_from_many_features_without_choosing_a_rate(tmp_path: Path, tune: str, train: dict):
    sites, _ = make_sites("images", tmp_path, NUMBER | {"tune": tune}, width=512)
    recipe = parse_recipe({"name": "tiny", "task": "images", "rounds": 30, "metrics": ["loss", "mae"]})
    history = simulate(sites[:1], recipe=recipe, train=train, backend="sequential")
    assert history.final["mae"] < 18  # the best constant has 20


@pytest.mark.parametrize("plane", ["axial", "coronal"])
def test_the_slices_of_a_scan_are_the_same_however_it_is_stored_and_those_left_out_are_counted(
    tmp_path: Path, plane: str
):
    values = scan()[0]
    files = [save(values, tmp_path / stored / "hot" / "a.nii", stored=stored) for stored in ("RAS", "SLP")]
    sites = [
        Images(
            folder=str(file.parents[1]),
            classes=["hot", "wet"],
            size=8,
            slices=4,
            plane=plane,
            window=(90, 150),
            test_share=0,
        )
        for file in files
    ]
    (first,), (second,) = (site.examples("train")[0] for site in sites)
    assert np.array_equal(first, second) and len(first) == 4
    assert sites[0].omitted() == {"left_out": 0, "cut": 1}
    if plane == "coronal":  # 8 x 8 voxels, so nothing is resized. The patient's right and head are at the top left.
        np.testing.assert_allclose(first[0][..., 0], (values[::-1, 2, ::-1].T - 90) * 255 / 60, atol=0.51)


def test_a_scan_that_was_acquired_in_another_plane_is_reported(tmp_path: Path):
    save(scan()[0], tmp_path / "hot" / "a.nii", np.diag([4.0, 1, 1, 1]))
    site = {"folder": str(tmp_path), "classes": ["hot", "wet"], "size": 8}
    assert said(Images(**site))[0] == ("yellow", "a scan has sagittal slices, and is read as axial: hot/a.nii")
    assert said(Images(**site, plane="sagittal"))[0][0] == "green"


@pytest.mark.slow
@pytest.mark.parametrize("tune", ["head", "lora"])
def test_only_training_images_are_flipped(tmp_path: Path, tune: str):
    for n, split in enumerate(("train", "test")):
        picture(tmp_path / "site" / split / "dark" / "a.png", n)
    task = Images(**tiny_base(tmp_path), folder=str(tmp_path / "site"), tune=tune, flips=["vertical", "horizontal"])
    for split, count in (("train", 4), ("test", 1)):
        inputs = [task.data(split)[0][0] for _ in range(80)]
        assert len({np.asarray(parts).tobytes() for parts in inputs}) == count
