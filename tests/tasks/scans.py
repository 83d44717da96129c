"""Small folders of scans and images, a tiny base, and one round in a trainer's processes."""

import csv
import json
from pathlib import Path

import nibabel as nib
import numpy as np
import torch
from PIL import Image
from pydicom import Dataset, uid
from safetensors.torch import load_file

from murmur.clients.trainer.trainer import Trainer
from murmur.engine.model.files import initial_model
from murmur.engine.task.job import Job
from murmur.engine.task.task import load_task
from murmur.protocol.recipes.training import Train

PLAN = {
    "classes": ["left", "right"], "channels": ["MRI"], "spacing": [1, 1, 2], "size": [8, 16, 16],
    "intensity": [1, 8], "patch": [8, 16, 8], "widths": [4, 8],
}  # fmt: skip
AFFINE = np.array([[1.0, 0, 0, -4], [0, 1, 0, 7], [0, 0, 2, 30], [0, 0, 0, 1]])


def scan(seed: int = 0) -> tuple[np.ndarray, np.ndarray]:
    """An image and its mask in RAS order, without any symmetry."""
    mask = np.zeros((8, 16, 8), np.uint8)
    mask[:3, 2:6, 1:4], mask[5:, 9:15, 4:6] = 1, 2
    return (np.random.default_rng(seed).normal(100, 1, mask.shape) + 20 * (mask > 0) + 10 * mask).astype("f4"), mask


def save(values: np.ndarray, file: Path, affine: np.ndarray = AFFINE, stored: str = "RAS") -> Path:
    """stored: the order and direction of the file's axes. Its header says so."""
    file.parent.mkdir(parents=True, exist_ok=True)
    turn = nib.orientations.ornt_transform(*map(nib.orientations.axcodes2ornt, ("RAS", stored)))
    nib.save(nib.Nifti1Image(values, affine).as_reoriented(turn), file)
    return file


def volumes(
    folder: Path, *, cases: int = 4, tested: int = 2, seed: int = 0, labels=("left", "right"), stored: str = "RAS"
) -> Path:
    """A site with `cases` for training and `tested` for the test. labels: in the order of the site's own numbers."""
    numbers = {name: number for number, name in enumerate(("background", *labels))}
    for n in range(cases + tested):
        (image, mask), part = scan(seed + n), "Tr" if n < cases else "Ts"
        save(image, folder / f"images{part}" / f"miller{n}_0000.nii.gz", stored=stored)
        own = np.array([0, numbers["left"], numbers["right"]], np.uint8)[mask]
        save(own, folder / f"labels{part}" / f"miller{n}.nii.gz", stored=stored)
    (folder / "dataset.json").write_text(json.dumps({"channel_names": {"0": "MRI"}, "labels": numbers}))
    return folder


def images(folder: Path, classes=("dark", "gray", "light")) -> Path:
    for split, count in (("train", 4), ("test", 2)):
        for name in classes:
            (folder / split / name).mkdir(parents=True)
            for n in range(count):
                noise = np.random.default_rng([count, n]).integers(0, 60, (20, 28, 3))
                pixels = noise + 90 * ("dark", "gray", "light").index(name)
                Image.fromarray(pixels.astype(np.uint8)).save(folder / split / name / f"miller{n}.png")
    return folder


def dicom(file, values, kind="MONOCHROME2", **tags):
    scan = Dataset()
    scan.SOPClassUID, scan.PatientName = uid.SecondaryCaptureImageStorage, "Miller"
    scan.set_pixel_data(values, kind, 8 * values.itemsize)
    scan.update(tags)
    file.parent.mkdir(parents=True, exist_ok=True)
    scan.save_as(file, enforce_file_format=True)
    return file


def picture(file: Path, seed: int, offset: int = 0) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(np.random.default_rng(seed).integers(offset, offset + 60, (10, 12), np.uint8)).save(file)
    return file


def write_table(file: Path, rows: list[dict]) -> str:
    with file.open("w", newline="") as stream:
        writer = csv.DictWriter(stream, [*rows[0]])
        writer.writeheader()
        writer.writerows(rows)
    return str(file)


def tiny_base(bases: Path, width: int = 16) -> dict:
    """The options of `images` for a tiny ViT."""
    from transformers import ViTConfig, ViTForImageClassification

    from murmur.tasks.bases import register

    sizes = {"hidden_size": width, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    sizes["initializer_range"] = 0.2  # with less, the features hardly depend on the image
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        ViTForImageClassification(ViTConfig(image_size=16, patch_size=8, **sizes)).save_pretrained(bases / "tiny")
    processor = {"image_mean": [0.4, 0.5, 0.6], "image_std": [0.2, 0.3, 0.4], "crop_size": 8}
    (bases / "tiny" / "preprocessor_config.json").write_text(json.dumps(processor))
    register(bases / "tiny", "tiny", licence="mit")
    return {"base": "tiny", "bases": str(bases), "classes": ["dark", "gray", "light"], "size": 16}


def job_for(reference: str, options: dict, folder: Path, precision: str = "fp32") -> Job:
    initial_model(load_task(reference, options), 0, folder / "first")
    train = Train.model_validate({"batch_size": 4, "lr": 0.05, "precision": precision})
    return Job(id=precision, kind="train", model=folder / "first", update=folder / "update", train=train, mu=0.0,
               metrics=("loss",), seed=0, round=1, client="a")  # fmt: skip


def update_of(job: Job) -> torch.Tensor:
    return torch.cat([tensor.flatten().float() for _, tensor in sorted(load_file(job.update).items())])


def errors_of_processes(reference: str, options: dict, folder: Path, processes: int) -> list[float]:
    """How far updates from processes, in fp32 and bf16, are from the one of this process on the CPU, relatively."""
    from murmur.engine.compute.ranks import Ranks
    from murmur.engine.session import Session
    from murmur.engine.training.loop import run_job

    job = job_for(reference, options, folder)
    run_job(load_task(reference, options), job, session=Session(Ranks.alone("cpu")))
    expected, errors = update_of(job), []
    with Trainer(reference, options, processes=processes, workdir=folder, log_file=folder / "log") as trainer:
        for precision in ("fp32", "bf16"):
            trainer.run(job := job_for(reference, options, folder, precision))
            errors.append(float((update_of(job) - expected).norm() / expected.norm()))
    return errors
