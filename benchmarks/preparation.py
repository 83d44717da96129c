"""Measures how built-in tasks prepare a site's data: decoding, a first and a second start, and a CT of full size.

python -m benchmarks.preparation decoding
python -m benchmarks.preparation images 2000 20000
python -m benchmarks.preparation ct

Times are CPU seconds of all threads, without imports. Each start has a new process, whose peak memory is shown.
"""

import argparse
import json
import multiprocessing
import resource
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch.utils.data import default_collate

from murmur.engine.task.task import load_task
from murmur.protocol.task_references import CACHE_OPTION
from murmur.tasks.bases import register
from murmur.tasks.options import library
from murmur.tasks.reading.examples import Array, Case
from murmur.tasks.reading.problems import Problems
from murmur.tasks.scans.segmentation import Windows

SIZE = (224, 224)
CT_SHAPE = (512, 512, 300)
ORGANS = [f"organ {number}" for number in range(1, 17)]
CT_PLAN: dict[str, Any] = {
    "classes": ORGANS,
    "channels": ["CT"],
    "spacing": [1, 1, 1],
    "intensity": [-200, 300],
    "patch": [128, 128, 96],
}


def decoding(folder: Path) -> None:
    """Print the time for one large file, in Murmur and in a usual loader."""
    pydicom = library("pydicom")
    gray = _radiograph(3000, 2500)
    Image.fromarray(gray).save(folder / "gray.jpg", quality=90)
    Image.fromarray(gray).save(folder / "gray.png", compress_level=1)
    Image.fromarray(np.stack([gray, gray // 2, 255 - gray], 2)).save(folder / "color.jpg", quality=90)
    scan = pydicom.Dataset()
    scan.SOPClassUID = pydicom.uid.SecondaryCaptureImageStorage
    scan.set_pixel_data(gray.astype(np.uint16) * 16, "MONOCHROME2", 12)
    scan.save_as(folder / "gray.dcm", enforce_file_format=True)

    def usual(file: Path) -> Array:
        if file.suffix != ".dcm":
            return np.asarray(Image.open(file).convert("RGB").resize(SIZE, Image.Resampling.BICUBIC))
        values = pydicom.dcmread(file).pixel_array.astype(np.float32)
        pixels = np.rint(255 * (values - values.min()) / np.ptp(values)).astype(np.uint8)
        return np.asarray(Image.fromarray(pixels).convert("RGB").resize(SIZE, Image.Resampling.BICUBIC))

    task: Any = load_task("images", {})
    for file in sorted(folder.iterdir()):
        read = partial(task.read_input, Case(name=file.name, cells={}, files=(file,)), Problems())
        own_s = min(_cpu_seconds(read) for _ in range(5))
        usual_s = min(_cpu_seconds(partial(usual, file)) for _ in range(5))
        print(f"{file.name}: {own_s:.3f} s, usual loader {usual_s:.3f} s, ratio {own_s / usual_s:.2f}")


def images(folder: Path, counts: list[int]) -> None:
    """Print two starts of a site with a tiny base, for each number of JPEG files of 512 x 512 pixels."""
    transformers = library("transformers")
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 16}
    transformers.ViTModel(transformers.ViTConfig(patch_size=56, **sizes)).save_pretrained(folder / "tiny")
    (folder / "tiny/preprocessor_config.json").write_text(json.dumps({"image_mean": [0.5] * 3, "image_std": [0.5] * 3}))
    register(folder / "tiny", "tiny", licence="mit")

    pixels = _radiograph(512, 512)
    for count in counts:
        site = folder / str(count)
        for number in range(count):
            pixels[:16, :256] = 255 * (number >> np.arange(16) & 1).repeat(16)  # so that no two are equal
            file = site / "images" / str(number % 2) / f"{number}.jpg"
            file.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels).save(file)

        options = {"base": "tiny", "bases": str(folder), "classes": ["0", "1"], "folder": str(site / "images")}
        for start in ("first", "second"):
            _in_new_process(f"{count:,} images, {start} start", _start, "images", options | _cache_in(site))


def ct(folder: Path) -> None:
    """Print two starts of a site with one CT, MONAI's time for it, and a test on the whole scan."""
    _in_new_process("writing the CT", _write_ct, folder)
    options = CT_PLAN | {"folder": str(folder)} | _cache_in(folder)
    for start in ("first", "second"):
        _in_new_process(f"{start} start", _start, "volumes", options)
    _in_new_process("MONAI's loader", _load_with_monai, folder)
    _in_new_process("test on the whole scan", _test_whole_scan, options)


def _radiograph(height: int, width: int) -> Array:
    random = np.random.default_rng(0)
    coarse = Image.fromarray(random.integers(20, 230, (12, 10), np.uint8))
    smooth = np.asarray(coarse.resize((width, height), Image.Resampling.BILINEAR))
    return smooth + random.integers(0, 12, smooth.shape, np.uint8)


def _cache_in(site: Path) -> dict[str, str]:
    return {CACHE_OPTION: str(site / "prepared" / "task")}


def _cpu_seconds(work: Callable[[], object]) -> float:
    start_s = time.process_time()
    work()
    return time.process_time() - start_s


def _in_new_process(name: str, measure: Callable[..., float], *arguments: Any) -> None:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        seconds = process.submit(measure, *arguments).result()
        peak_kib = process.submit(resource.getrusage, resource.RUSAGE_SELF).result().ru_maxrss
    print(f"{name}: {seconds:.2f} s, {peak_kib / 1024:,.0f} MiB", flush=True)


def _start(reference: str, options: dict[str, Any]) -> float:
    task: Any = load_task(reference, options)
    task.model()  # imports the libraries
    return _cpu_seconds(lambda: [task.data(split) for split in ("train", "test")])


def _write_ct(folder: Path) -> float:
    nibabel = library("nibabel")
    mask = np.zeros(CT_SHAPE, np.uint8)
    for number in range(1, 17):
        mask[25 * number : 25 * number + 20, 150:350, 80:220] = number
    image = np.random.default_rng(0).integers(-40, 40, CT_SHAPE, np.int16) + 10 * mask

    (folder / "imagesTr").mkdir()
    for name, values in (("imagesTs", image), ("labelsTs", mask)):
        (folder / name).mkdir()
        nibabel.save(nibabel.Nifti1Image(values, np.eye(4)), folder / name / "ct.nii.gz")
    labels = {name: number for number, name in enumerate(["background", *ORGANS])}
    (folder / "dataset.json").write_text(json.dumps({"channel_names": {"0": "CT"}, "labels": labels}))
    return time.process_time()


def _load_with_monai(folder: Path) -> float:
    transforms = library("monai.transforms")
    keys = ["imagesTs", "labelsTs"]
    steps = [
        transforms.LoadImaged(keys, ensure_channel_first=True),
        transforms.Orientationd(keys, "RAS"),
        transforms.Spacingd(keys, CT_PLAN["spacing"], mode=["bilinear", "nearest"]),
        transforms.ScaleIntensityRanged(keys[0], *CT_PLAN["intensity"], -1, 1, clip=True),
    ]
    return _cpu_seconds(lambda: transforms.Compose(steps)({key: folder / key / "ct.nii.gz" for key in keys}))


@torch.no_grad()
def _test_whole_scan(options: dict[str, Any]) -> float:
    """The network is one small layer, because a U-Net only adds the memory for one patch."""
    task: Any = load_task("volumes", options)
    model = Windows(torch.nn.Conv3d(1, 1 + len(ORGANS), 1), task.patch)
    inputs, mask = default_collate([task.data(task.final_split)[0]])
    return _cpu_seconds(lambda: task.metrics(model(inputs), mask))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=["decoding", "images", "ct"])
    parser.add_argument("counts", type=int, nargs="*", default=[2000, 20000])
    arguments = parser.parse_args()

    measurements = {"decoding": decoding, "images": partial(images, counts=arguments.counts), "ct": ct}
    with TemporaryDirectory() as folder:
        measurements[arguments.what](Path(folder))


if __name__ == "__main__":
    main()
