"""Data sets by name: with a fake Hub, with an .npz file, and with local files that the real package reads."""

import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import numpy as np
import PIL.Image
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from murmur.protocol.errors import OperatorError
from murmur.simulation import CentralTest, Federation, simulate
from murmur.simulation.data.catalog import LEAF_CHARACTERS, encode_characters
from murmur.simulation.data.huggingface import from_huggingface
from murmur.simulation.data.named import load_data
from murmur.simulation.partitioning import iid

from .fake_dataset import Rows

IMAGES = np.arange(12 * 4, dtype=np.uint8).reshape(12, 2, 2)
CLASSES = [0, 1] * 6
WRITERS = ["f0001_41", "f0000_14", "f0002_01"] * 4
TEXT = "To be, or not to be: that is the question. " * 7
WINDOWS = {
    "x": [TEXT[start : start + 80] for start in range(200)],
    "y": list(TEXT[80:280]),
    "character_id": ["HAMLET"] * 200,
}
HUB = {
    "flwrlabs/femnist": {"train": Rows({"image": IMAGES, "character": CLASSES, "writer_id": WRITERS})},
    "flwrlabs/shakespeare": {"train": Rows(WINDOWS)},
    "uoft-cs/cifar10": {"train": Rows({"img": np.stack([IMAGES, IMAGES * 0, IMAGES * 0], 3), "label": CLASSES})},
    "owner/wards": {"train": Rows({"dose": [[1.0], [2.0]], "ill": [0, 1], "ward": ["North", "NORTH"]})},
}


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    package = SimpleNamespace(__version__="4.0.0", load_dataset=lambda name, subset: HUB[name])
    monkeypatch.setitem(sys.modules, "datasets", package)
    return package


def model() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(4, 2))


def tensors(clients: Federation, client: str, split: str) -> tuple[torch.Tensor, ...]:
    dataset = clients.task(client).data(split)
    assert isinstance(dataset, TensorDataset)
    return dataset.tensors


@pytest.mark.slow
def test_a_local_copy_trains_vectorized_and_is_tested_on_its_test_set(tmp_path: Path) -> None:
    path = tmp_path / "copy.npz"
    np.savez(path, x_train=IMAGES, y_train=np.uint8(CLASSES), x_test=IMAGES[:3], y_test=CLASSES[:3])
    data = load_data("fashion_mnist", path=path, transform=lambda images: images - 0.5)
    assert data.labels.tolist() == CLASSES

    clients = data.clients(model, iid(len(data), 3))
    history = simulate(clients, rounds=1, backend="vectorized", test=CentralTest(task=data.test_task(model)))
    trained = model()
    trained.load_state_dict(history.state_dict())
    output = trained(torch.from_numpy(IMAGES[:3]) / 255 - 0.5)
    assert history.tests[1]["loss"] == pytest.approx(nn.functional.cross_entropy(output, data.labels[:3]).item())
    assert history.rounds[0].tested["accuracy"][1] == 3


@pytest.mark.usefixtures("hub")
@pytest.mark.slow
def test_writers_are_clients_and_some_can_be_held_out() -> None:
    data = load_data("femnist")
    inputs, labels = tensors(data.clients(model), "f0000_14", "train")
    assert torch.equal(inputs, torch.from_numpy(IMAGES[1::3, None]) / 255) and labels.tolist() == CLASSES[1::3]

    with pytest.raises(OperatorError, match=r"hold out some of them with CentralTest\(clients="):
        data.test_task(model)
    history = simulate(data.clients(model, test=0.25), rounds=1, backend="vectorized", test=CentralTest(clients=1))
    assert history.rounds[0].tested["accuracy"][1] == 1


@pytest.mark.usefixtures("hub")
def test_a_role_is_tested_on_windows_after_its_training_data() -> None:
    data = load_data("shakespeare")
    clients = data.clients(model, test=0.5)
    assert len(tensors(clients, "hamlet", "train")[0]) == 100
    windows, following = tensors(clients, "hamlet", "test")
    assert "".join(LEAF_CHARACTERS[code] for code in [*windows[0], *following]) == TEXT[179:280]

    with pytest.raises(OperatorError, match="leave out by or test"):
        data.clients(model, iid(200, 2), test=0.5)
    assert len(data.clients(model, iid(200, 2))) == 2
    with pytest.raises(OperatorError, match="has the character 'é'"):
        encode_characters(np.array(["é"]))


@pytest.mark.usefixtures("hub")
def test_colour_images_have_their_channels_first_and_need_a_partition() -> None:
    data = load_data("cifar10")
    with pytest.raises(OperatorError, match="has no natural clients: pass a partition"):
        data.clients(model)
    clients = data.clients(model, iid(12, 1))
    image, _ = clients.task(clients.ids[0]).data("train")[0]
    assert image.shape == (3, 2, 2) and image[0].any() and not image[1:].any()


@pytest.mark.usefixtures("hub")
def test_any_data_set_loads_once_its_columns_are_named(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(OperatorError, match=r"there are dose, ill, ward\. Name the columns"):
        load_data("owner/wards")
    assert len(load_data("owner/wards", features="dose", label="ill", by="ward").clients(model)) == 2
    assert "the clients are numbered" in caplog.text  # the two wards would have the same name


@pytest.mark.parametrize("second", ["Orléans", "Orléans ", "Orléans.", "ORLÉANS", "Orle\u0301ans", "\uff2frléans"])
def test_two_spellings_of_a_client_get_a_warning(second: str, hub: Any, caplog: pytest.LogCaptureFixture) -> None:
    rows = Rows({"dose": [[1.0], [2.0]], "ill": [0, 1], "ward": ["Orléans", second]})
    hub.load_dataset = lambda name, subset: {"train": rows}
    clients = load_data("owner/wards", features="dose", label="ill", by="ward").clients(model)

    if second == "Orléans":
        assert len(clients) == 1 and not caplog.text
    else:
        assert len(clients) == 2 and f"{'Orléans'!a} and {second!a} count as two clients" in caplog.text


@pytest.mark.parametrize(("dose", "fault"), [(None, "without a value"), ("#N/A", "has text")])
def test_a_cell_that_is_no_number_is_named(dose: Any, fault: str, hub: Any) -> None:
    hub.load_dataset = lambda name, subset: {"train": Rows({"dose": [1.5, dose], "ill": [0, 1]})}
    with pytest.raises(OperatorError, match=f"column 'dose' .*{fault}"):
        load_data("owner/wards", features="dose", label="ill").clients(model, by=iid(2, 2))


def test_an_unreadable_folder_is_refused_with_the_cause(hub: Any, tmp_path: Path) -> None:
    def load_dataset(name: str, subset: str | None) -> None:
        raise RuntimeError("An error occurred") from ValueError("Expected 1 fields in line 4, saw 3\n")

    hub.load_dataset = load_dataset
    with pytest.raises(OperatorError, match=r"An error occurred \(Expected 1 fields in line 4, saw 3\)$"):
        load_data(tmp_path)


def test_what_cannot_be_loaded_is_refused(hub: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(OperatorError, match="name one of mnist, fashion_mnist"):
        load_data("fashion")
    with pytest.raises(OperatorError, match=r"ylecun/mnist could not be loaded: .* use path="):
        load_data("mnist")

    hub.__version__ = "3.6.0"
    with pytest.raises(OperatorError, match="can run a data set's own code: pip install"):
        load_data("femnist")
    monkeypatch.setitem(sys.modules, "datasets", None)
    with pytest.raises(OperatorError, match="needs Hugging Face's datasets: pip install"):
        load_data("femnist")


@pytest.mark.slow
def test_the_real_package_reads_local_files_and_runs_no_script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    datasets = pytest.importorskip("datasets", minversion="4")
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")

    rows = datasets.Dataset.from_dict({"character": CLASSES, "writer_id": WRITERS})
    images = [datasets.Image().encode_example(image) for image in IMAGES]
    rows = rows.add_column("image", images).cast_column("image", datasets.Image())
    for split in ("train", "test"):
        rows.to_parquet(tmp_path / "writers" / f"{split}.parquet")
    data = load_data("femnist", path=tmp_path / "writers")
    expected = torch.from_numpy(IMAGES[:, None]) / 255
    assert torch.equal(tensors(data.clients(model), "f0000_14", "train")[0], expected[1::3])
    assert torch.equal(data.test_task(model).rows.tensors[0], expected)

    datasets.Dataset.from_dict(WINDOWS).to_parquet(tmp_path / "roles" / "train.parquet")
    roles = load_data("shakespeare", path=tmp_path / "roles").clients(model, test=0.5)
    assert tensors(roles, "hamlet", "test")[0].shape == (21, 80)

    (tmp_path / "scripted").mkdir()
    (tmp_path / "scripted" / "scripted.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w').close()")
    with pytest.raises(OperatorError, match="scripts are no longer supported"):
        load_data(tmp_path / "scripted")
    assert not (tmp_path / "ran").exists()


def first_inputs(tmp_path: Path, inputs: Any, **options: Any) -> torch.Tensor:
    np.savez(tmp_path / "data.npz", x_train=inputs, y_train=CLASSES, x_test=inputs, y_test=CLASSES)
    return load_data(tmp_path / "data.npz", **options).test_task(model).rows.tensors[0]


@pytest.mark.parametrize(
    "saved",
    [IMAGES, IMAGES.astype(np.int64), IMAGES.astype(">i4"), IMAGES.astype(np.uint16) * 257, IMAGES[..., None]],
    ids=["bytes", "widened", "big-endian", "16 bits", "channels last"],
)
def test_images_are_the_same_however_they_were_saved(saved: Any, tmp_path: Path) -> None:
    torch.testing.assert_close(first_inputs(tmp_path, saved), torch.from_numpy(IMAGES[:, None]) / 255)


@pytest.mark.parametrize("dtype", [np.uint8, bool, ">f8"])
def test_a_table_is_not_scaled(dtype: Any, tmp_path: Path) -> None:
    assert torch.equal(first_inputs(tmp_path, np.eye(12).astype(dtype)), torch.eye(12))


@pytest.mark.parametrize(
    ("saved", "warning"),
    [
        (np.eye(12, dtype=np.uint8) * 255, "are not scaled"),
        (np.eye(12).reshape(12, 3, 4) * 255, "are not scaled"),
        (np.eye(12, dtype=np.uint8).reshape(12, 3, 4), "all 0 or 1"),
        (IMAGES.astype(np.int64), "divided by 255, but none is white: store counts as floats"),
        (IMAGES.astype(np.uint16), "divided by 65,535, but none is white: store counts as floats"),
    ],
)
def test_a_doubtful_scale_gets_a_warning(
    saved: Any, warning: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    first_inputs(tmp_path, saved)
    first_inputs(tmp_path, saved)  # a second data set in the same process
    assert caplog.text.count(warning) == 2


def test_counts_as_floats_are_not_scaled_and_get_no_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    assert torch.equal(first_inputs(tmp_path, IMAGES.astype(float)), torch.from_numpy(IMAGES).float())
    assert not caplog.text


def test_clients_that_convert_their_own_rows_share_one_warning(
    hub: SimpleNamespace, caplog: pytest.LogCaptureFixture
) -> None:
    rows = Rows({"image": IMAGES % 2, "character": CLASSES, "writer_id": WRITERS})
    hub.load_dataset = lambda name, subset: {"train": rows}
    named = load_data("femnist").clients(model)
    unnamed = from_huggingface(rows, model, features="image", label="character", by="writer_id")

    for clients in (named, unnamed):
        caplog.clear()
        for writer in set(WRITERS):
            tensors(clients, writer, "train")
        assert caplog.text.count("all 0 or 1") == 1


def test_a_simulation_does_not_repeat_a_warning(hub: SimpleNamespace, caplog: pytest.LogCaptureFixture) -> None:
    """It restores the tasks after it has read their data in advance."""
    rows = Rows({"image": IMAGES % 2, "character": CLASSES, "writer_id": WRITERS})
    hub.load_dataset = lambda name, subset: {"train": rows}
    simulate(load_data("femnist").clients(model), rounds=2, backend="sequential", progress=False)
    assert caplog.text.count("all 0 or 1") == 1


def test_arrays_that_cannot_be_used_are_refused(tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match=r"from 0 to 4700.*store them as floats"):
        first_inputs(tmp_path, IMAGES.astype(np.int64) * 100)
    assert first_inputs(tmp_path, IMAGES * 100.0).max() == 4700
    with pytest.raises(OperatorError, match="no subsets or columns"):
        first_inputs(tmp_path, IMAGES, label="coarse")
    with pytest.raises(OperatorError, match=r"x_train has the shape \(3, 2, 2\), but y_train \(12,\)"):
        first_inputs(tmp_path, IMAGES[:3])

    path = tmp_path / "data.npz"
    for length in (100, 0):
        path.write_bytes(path.read_bytes()[:length])
        with pytest.raises(OperatorError, match="could not be read"):
            load_data(path)

    np.savez(path, x_train=IMAGES, y_train=np.eye(2, dtype=int)[CLASSES])
    with pytest.raises(OperatorError, match="store one class number"):
        load_data(path).clients(model, iid(12, 2))


@pytest.mark.usefixtures("hub")
def test_a_picture_with_a_palette_has_its_colours(monkeypatch: pytest.MonkeyPatch) -> None:
    picture = PIL.Image.fromarray(np.uint8([[0, 1]])).convert("P")
    picture.putpalette([255, 0, 0, 0, 0, 255])
    rows = MagicMock(column_names=["image", "label"], features={"image": type("Image", (), {"decode": True})()})
    rows.__len__.return_value = 1
    rows.select_columns().with_format()[:].__getitem__.side_effect = {"image": [picture], "label": [0]}.get
    monkeypatch.setitem(HUB, "owner/flags", {"train": rows, "test": rows})

    [image] = load_data("owner/flags").test_task(model).rows.tensors[0]
    assert image.tolist() == [[[1, 0]], [[0, 0]], [[0, 1]]]  # a red and a blue pixel
