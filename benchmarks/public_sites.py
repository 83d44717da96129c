"""Divides the public data of the built-in tasks' examples among three sites.

python -m benchmarks.public_sites hippocampus Task04_Hippocampus sites
python -m benchmarks.public_sites xray pneumoniamnist.npz sites
python -m benchmarks.public_sites chat MedQuAD sites
python -m benchmarks.public_sites texts MedQuAD sites
"""

import argparse
import json
import shutil
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from pathlib import Path
from xml.etree import ElementTree

import numpy as np
from PIL import Image

SITES = ("north", "south", "west")
SHARES = {"normal": (0.65, 0.3, 0.05), "pneumonia": (0.1, 0.3, 0.6)}  # of each class, by site
WEBSITES = {"a": "6_NINDS_QA", "b": "5_NIDDK_QA", "c": "7_SeniorHealth_QA"}
KINDS = ("information", "causes", "symptoms", "treatment")

Row = dict[str, str]


def hippocampus(source: Path, sites: Path) -> None:
    """The first 120 cases, in blocks, because neighboring files may be one person's."""
    description = {"channel_names": {"0": "MRI"}, "labels": {"background": 0, "anterior": 1, "posterior": 2}}
    for kind in ("images", "labels"):
        for position, file in enumerate(sorted(source.glob(f"{kind}*/hippocampus_*.nii.gz"))[:120]):
            folder = sites / SITES[position // 40] / f"{kind}{'Tr' if position % 40 < 30 else 'Ts'}"
            folder.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, folder / file.name)
            (folder.parent / "dataset.json").write_text(json.dumps(description))


def xray(source: Path, sites: Path) -> None:
    """MedMNIST's images as PNG files, in its splits, without repeated ones."""
    arrays = np.load(source)
    rng = np.random.default_rng(0)
    seen_images = set[bytes]()
    for split in ("train", "test", "val"):
        for position, (pixels, label) in enumerate(
            zip(arrays[f"{split}_images"], arrays[f"{split}_labels"], strict=True)
        ):
            name = [*SHARES][label.item()]
            if pixels.tobytes() not in seen_images:
                seen_images.add(pixels.tobytes())
                (folder := sites / rng.choice(SITES, p=SHARES[name]) / split / name).mkdir(parents=True, exist_ok=True)
                Image.fromarray(pixels).save(folder / f"{position}.png")


def medquad(keep: Callable[[Row], bool], limit: int, source: Path, sites: Path) -> None:
    """For each website, its first rows of those to keep."""
    sites.mkdir(parents=True, exist_ok=True)
    for site, website in WEBSITES.items():
        rows = islice(filter(keep, _questions(source / website)), limit)
        (sites / f"{site}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def _questions(folder: Path) -> Iterator[Row]:
    """Those with an answer that is new."""
    seen_questions = {""}
    for file in sorted(folder.glob("*.xml")):
        for pair in ElementTree.parse(file).iter("QAPair"):
            question, answer = (" ".join(pair.findtext(part, "").split()) for part in ("Question", "Answer"))
            if answer not in seen_questions:
                seen_questions.add(answer)
                kind = next(pair.iter("Question")).get("qtype", "")
                yield {"document": file.stem, "kind": kind, "question": question, "answer": answer}


EXAMPLES: dict[str, Callable[[Path, Path], None]] = {
    "hippocampus": hippocampus,
    "xray": xray,
    "chat": partial(medquad, lambda row: len(row["answer"]) <= 500, 200),  # short, so that a CPU is enough
    "texts": partial(medquad, lambda row: row["kind"] in KINDS, 500),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("example", choices=EXAMPLES)
    parser.add_argument("source", type=Path, help="the public data")
    parser.add_argument("sites", type=Path, help="folder for a file or folder of each site")
    options = parser.parse_args()
    EXAMPLES[options.example](options.source, options.sites)


if __name__ == "__main__":
    main()
