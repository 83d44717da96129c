"""A small language model that predicts the next character of Shakespeare's plays. Each site has other plays."""

import gzip
import json
from functools import lru_cache

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from murmur.protocol.errors import OperatorError

SYMBOLS = 128  # ASCII; other characters become "?"
CONTEXT = 8  # characters from which the next one is predicted
# The characters from one example to the next. A run needs only some of the text, and sites measure in every round.
TRAIN_STRIDE = 20
TEST_STRIDE = 100


class Plays:
    """A `murmur.Task` with one site's characters. The last tenth of them is for testing."""

    criterion = nn.CrossEntropyLoss()

    def __init__(self, characters: Tensor) -> None:
        train_length = len(characters) * 9 // 10
        self._windows = {
            "train": characters[:train_length].unfold(0, CONTEXT + 1, TRAIN_STRIDE),
            "test": characters[train_length:].unfold(0, CONTEXT + 1, TEST_STRIDE),
        }

    def model(self) -> nn.Module:
        return nn.Sequential(
            nn.Embedding(SYMBOLS, 16), nn.Flatten(), nn.Linear(CONTEXT * 16, 128), nn.GELU(), nn.Linear(128, SYMBOLS)
        )

    def data(self, split: str) -> TensorDataset:
        windows = self._windows[split]
        return TensorDataset(windows[:, :-1], windows[:, -1])


def federation(clients: int = 4, data: str = "shakespeare.jsonl.gz") -> list[Plays]:
    """Return the sites of a simulation, which get the plays of the file `data` in turn."""
    plays = _read_plays(data)
    if clients > len(plays):
        raise OperatorError(f"{data} has {len(plays)} plays for {clients} sites: use fewer clients")
    return [Plays(torch.cat(plays[site::clients])) for site in range(clients)]


@lru_cache(maxsize=1)
def _read_plays(path: str) -> list[Tensor]:
    """Return the characters of each play as numbers, in the order of the titles."""
    texts: dict[str, bytearray] = {}
    try:
        with gzip.open(path, "rt", encoding="utf-8") as lines:
            for speech in map(json.loads, lines):
                text = texts.setdefault(speech["play"], bytearray())
                text += f"{speech['text']}\n".encode("ascii", "replace")
    except OSError as error:
        raise OperatorError(f"the plays could not be read ({error}): name their file with the option data") from None
    return [torch.frombuffer(texts[play], dtype=torch.uint8).long() for play in sorted(texts)]
