"""Reads the benchmark's public data sets, and divides their rows among sites. benchmarks/README.md has the sources."""

import gzip
import json
import re
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
LEAST_ROWS = 10  # of a site with skewed labels
PIXEL_MEAN = 0.4
PIXEL_DEVIATION = 0.3
# The gamma, contrast and brightness of four imitated scanners.
SCANNERS = torch.tensor([[0.63, 1.08, -0.03], [0.85, 0.75, 0.1], [1.17, 1.25, -0.1], [1.6, 0.92, 0.03]])


@dataclass(frozen=True)
class Data:
    """Inputs and targets. `groups` has each row's natural or imitated site, if there are any."""

    x: Tensor
    y: Tensor
    is_test: Any
    groups: Any = None


def divide(data: Data, division: str, seed: int) -> list[Any]:
    """Return each site's rows. "0.5-10" has 10 sites, among which each class is divided by Dirichlet(0.5)."""
    rows = np.flatnonzero(~data.is_test)
    generator = np.random.default_rng(seed)
    kind, _, count = division.partition("-")
    if kind in ("natural", "imitated"):
        site_of_row = data.groups[rows]
    elif kind == "random":
        site_of_row = generator.permutation(len(rows)) % int(count)
    elif kind == "unequal":
        site_of_row = generator.choice(4, len(rows), p=[0.6, 0.27, 0.12, 0.01])
    else:
        sites = int(count)
        labels = data.y[rows].numpy()
        site_of_row = np.zeros(len(rows), int)
        for label in np.unique(labels):
            shares = generator.dirichlet([float(kind)] * sites)
            site_of_row[labels == label] = generator.choice(sites, (labels == label).sum(), p=shares)
        site_of_row[generator.permutation(len(rows))[: LEAST_ROWS * sites]] = np.arange(LEAST_ROWS * sites) % sites
    return [rows[site_of_row == site] for site in np.unique(site_of_row)]


def clothes(folder: Path, rows: int = 4000) -> Data:
    arrays = np.load(folder / "fashion_mnist/fashion_mnist.npz")
    images = np.concatenate([arrays["x_train"][:rows], arrays["x_test"][:4000]])
    labels = np.concatenate([arrays["y_train"][:rows], arrays["y_test"][:4000]])
    return Data(_half_size(images), torch.tensor(labels).long(), np.arange(len(labels)) >= rows)


def mislabelled_clothes(folder: Path) -> Data:
    """Few images, of which a fifth have a random label for training."""
    data = clothes(folder, rows=1200)
    is_replaced = torch.tensor(_random_mask(len(data.y), 0.2) & ~data.is_test)
    random_labels = torch.randint(10, data.y.shape, generator=torch.Generator().manual_seed(0))
    return replace(data, y=torch.where(is_replaced, random_labels, data.y))


def with_scanners(read: Callable[[Path], Data], folder: Path, skew: float = 0.0) -> Data:
    """Images from four sites with different scanners. With `skew`, each class is divided by Dirichlet(skew)."""
    data = read(folder)
    generator = np.random.default_rng(0)
    site = np.arange(len(data.y)) % len(SCANNERS)
    for label in data.y.unique() if skew else ():
        has_label = (data.y == label).numpy()
        shares = generator.dirichlet([skew] * len(SCANNERS))
        site[has_label] = generator.choice(len(SCANNERS), has_label.sum(), p=shares)

    pixels = (data.x * PIXEL_DEVIATION + PIXEL_MEAN).clamp(0, 1)
    gamma, contrast, brightness = SCANNERS[site].T[..., None, None, None]
    scanned = (pixels**gamma - 0.5) * contrast + 0.5 + brightness
    return replace(data, x=(scanned - PIXEL_MEAN) / PIXEL_DEVIATION, groups=site)


def clothes_by_class(folder: Path) -> Data:
    """Each of five sites has two of the ten classes."""
    data = clothes(folder, rows=8000)
    return replace(data, groups=data.y.numpy() // 2)


def shifted_digits(folder: Path) -> Data:
    """All pixels of a site are shifted, by up to 1.2 standard deviations."""
    arrays = np.load(folder / "digits/digits_14.npz")
    labels = torch.tensor(arrays["labels"]).long()
    site = torch.arange(len(labels)) % 4
    images = (torch.tensor(arrays["images"]) / 255 - PIXEL_MEAN) / PIXEL_DEVIATION
    return Data(images + 0.8 * (site - 1.5).view(-1, 1, 1), labels, np.arange(len(labels)) >= 8000, site.numpy())


def plays(folder: Path) -> Data:
    """Sixteen letters of ten plays, each with the next letter."""
    texts = defaultdict[str, str](str)
    for speech in _json_lines(folder / "shakespeare/shakespeare.jsonl.gz"):
        texts[speech["play"]] += re.sub("[^a-z]+", "`", speech["text"].lower())
    beginnings = [text[: len(text) // 400 * 17].encode() for text in texts.values()][:10]
    letters = torch.tensor([*b"".join(beginnings)]).view(-1, 17) - ord("`")
    play = np.repeat(range(10), [len(text) // 17 for text in beginnings])
    return Data(letters[:, :-1], letters[:, 1:], _random_mask(len(letters), 0.2), play)


def mammograms(folder: Path) -> Data:
    arrays = np.load(folder / "rare_outcomes/23_mammography.npz")
    return Data(
        torch.tensor(arrays["X"]).float(), torch.tensor(arrays["y"]).long(), _random_mask(len(arrays["y"]), 0.4)
    )


def heart(folder: Path) -> Data:
    tables = [np.genfromtxt(file, delimiter=",") for file in sorted(folder.glob("heart_disease/processed.*.data"))]
    rows = np.concatenate(tables)
    values = rows[:, :10]
    scaled = np.nan_to_num((values - np.nanmean(values, 0)) / np.nanstd(values, 0))
    hospital = np.repeat(range(4), [*map(len, tables)])
    return Data(
        torch.tensor(scaled).float(), torch.tensor(rows[:, 13] > 0).long(), _random_mask(len(rows), 0.33), hospital
    )


def answers(folder: Path) -> Data:
    """The first words of medical answers, with the kind of their question."""
    rows = _json_lines(folder / "medquad/medquad.jsonl.gz")
    texts = [re.findall("[a-z]+", row["answer"].lower())[:32] for row in rows]
    frequent_words = Counter(word for text in texts for word in text).most_common(999)
    number_of = {word: number for number, (word, _) in enumerate(frequent_words, 1)}
    words = [[number_of.get(word, 0) for word in text] + [0] * (32 - len(text)) for text in texts]
    return _with_kinds(torch.tensor(words), rows)


@torch.no_grad()
def encoded_answers(folder: Path) -> Data:
    """A third of the same answers, as they enter the last layer of a pretrained encoder."""
    from transformers import AutoModel, AutoTokenizer

    rows = _json_lines(folder / "medquad/medquad.jsonl.gz")[::3]
    tokenize = AutoTokenizer.from_pretrained(ENCODER)
    tokens = tokenize(
        [row["answer"] for row in rows], max_length=12, truncation=True, padding=True, return_tensors="pt"
    )
    states = AutoModel.from_pretrained(ENCODER)(**tokens, output_hidden_states=True).hidden_states
    return _with_kinds(states[-2], rows)


def xrays(folder: Path) -> Data:
    arrays = np.load(folder / "pneumonia/pneumoniamnist.npz")
    labels = torch.tensor(arrays["train_labels"]).long().flatten()
    return Data(_half_size(arrays["train_images"]), labels, _random_mask(len(labels), 0.25))


def glyphs(folder: Path) -> Data:
    arrays = np.load(folder / "omniglot_writers/omniglot_small.npz")
    ink = np.unpackbits(arrays["ink"], axis=1)[:, : 105 * 105].reshape(-1, 1, 105, 105)
    images = functional.avg_pool2d(torch.tensor(ink).float(), 7)
    labels = torch.tensor(_to_codes(arrays["alphabet"].astype(int) * 1000 + arrays["character"]))
    return Data((images - images.mean()) / images.std(), labels, _random_mask(len(labels), 0.25), arrays["drawer"] % 10)


def hippocampus(folder: Path) -> Data:
    """MRI volumes and their masks. Each volume is normalized by itself."""
    data = _volumes(folder)
    return replace(data, x=functional.instance_norm(data.x))


def hippocampus_intensities(folder: Path) -> Data:
    """The logarithms of the volumes' own intensities. Their means are near 60, 500 or 200,000, which gives 3 sites."""
    data = _volumes(folder)
    site = np.digitize(data.x.flatten(1).mean(1), [200, 10_000])
    logarithms = data.x.log1p()
    return replace(data, x=(logarithms - logarithms.mean()) / logarithms.std(), groups=site)


def _volumes(folder: Path) -> Data:
    """Read the hippocampus volumes at about half of their resolution."""
    from nibabel.nifti1 import load

    def read(kind: str, mode: str) -> Tensor:
        files = sorted(folder.glob(f"hippocampus/{kind}*/*.nii*"))
        volumes = (torch.tensor(load(file).get_fdata()).float()[None, None] for file in files)
        return torch.cat([functional.interpolate(volume, (16, 24, 16), mode=mode) for volume in volumes])

    scans = read("images", "area")
    return Data(scans, read("labels", "nearest-exact")[:, 0].long(), np.arange(len(scans)) >= 90)


def _with_kinds(inputs: Tensor, rows: list[Any]) -> Data:
    kind, source, document = (_to_codes([row[key] for row in rows]) for key in ("kind", "source", "document"))
    return Data(inputs, torch.tensor(kind), _random_mask(document.max() + 1, 0.25)[document], source)


@cache
def _json_lines(file: Path) -> list[Any]:
    with gzip.open(file) as lines:
        return [*map(json.loads, lines)]


def _to_codes(values: Any) -> Any:
    return np.unique(values, return_inverse=True)[1]


def _random_mask(rows: int, share: float) -> Any:
    return np.random.default_rng(0).random(rows) < share


def _half_size(images: Any) -> Tensor:
    return (functional.avg_pool2d(torch.tensor(images)[:, None] / 255, 2) - PIXEL_MEAN) / PIXEL_DEVIATION
