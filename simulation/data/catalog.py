"""The data sets that are known by a short name: where they are, and what their columns mean."""

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from murmur.engine.data.partitioning import Array
from murmur.protocol.errors import OperatorError

# Source: Caldas et al. 2018, "LEAF: A Benchmark for Federated Settings", arXiv:1812.01097.
LEAF_CHARACTERS = "\n !\"&'(),-.0123456789:;>?ABCDEFGHIJKLMNOPQRSTUVWXYZ[]abcdefghijklmnopqrstuvwxyz}"
LEAF_WINDOW = 80  # characters


@dataclass(frozen=True, kw_only=True, slots=True)
class Source:
    """A data set on the Hugging Face Hub, or in local files.

    Attributes:
        location: Its "owner/name", or its path.
        features: The column of inputs.
        label: The column of targets.
        clients: The column that names each row's client; empty if the data has no natural clients.
        window: If the rows are windows that slide over a text, their number of characters; otherwise 0.
    """

    location: str
    features: str = "image"
    label: str = "label"
    clients: str = ""
    window: int = 0


CATALOG = {
    "mnist": Source(location="ylecun/mnist"),
    "fashion_mnist": Source(location="zalando-datasets/fashion_mnist"),
    "cifar10": Source(location="uoft-cs/cifar10", features="img"),
    "cifar100": Source(location="uoft-cs/cifar100", features="img", label="fine_label"),
    "femnist": Source(location="flwrlabs/femnist", label="character", clients="writer_id"),
    "shakespeare": Source(
        location="flwrlabs/shakespeare", features="x", label="y", clients="character_id", window=LEAF_WINDOW
    ),
}


def encode_characters(texts: Array) -> Tensor:
    """Return each character's position in LEAF_CHARACTERS, as (texts, characters).

    Raises:
        OperatorError: If the texts differ in length, or have another character.
    """
    if len({len(text) for text in texts}) > 1:
        raise OperatorError("the texts differ in length, so this is not LEAF's Shakespeare")

    code_points = np.frombuffer("".join(texts).encode("utf-32-le"), np.uint32)
    alphabet = np.array([ord(character) for character in LEAF_CHARACTERS])  # it is sorted
    unknown = code_points[~np.isin(code_points, alphabet)]
    if len(unknown):
        raise OperatorError(f"a text has the character {chr(unknown[0])!r}, so this is not LEAF's Shakespeare")
    return torch.from_numpy(np.searchsorted(alphabet, code_points).reshape(len(texts), -1))
