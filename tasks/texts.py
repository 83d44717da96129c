"""Classifies texts with a pretrained encoder such as BERT. A site names a table with a text and a label."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar

import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from murmur import CheckResult
from murmur.protocol.errors import OperatorError

from .pretrained import Classifier
from .rows import RowFiles, Rows, as_table, cell, read_rows

log = logging.getLogger(__name__)


class Texts(Classifier, RowFiles):
    """A task that classifies the texts in a site's table.

    Attributes:
        text: The column with the text.
        label: The column with the class.
        length: The number of tokens that the model reads of each text.
    """

    shared_options: ClassVar[tuple[str, ...]] = (*Classifier.shared_options, "length")
    auto_class: ClassVar[str] = "AutoModelForSequenceClassification"

    text: str = "text"
    label: str = "label"
    length: int = Field(default=256, ge=4)

    @cached_property
    def tokenizer(self) -> Any:
        tokenizer = self.from_base("AutoTokenizer")
        if tokenizer.pad_token_id is None:
            raise OperatorError("the base has no padding token: choose an encoder such as BERT").without_data()
        if self.length > tokenizer.model_max_length:
            limit = tokenizer.model_max_length
            raise OperatorError(f"the base reads {limit} tokens: lower length in the recipe's [model]").without_data()
        return tokenizer

    def columns(self) -> tuple[str, ...]:
        return self.text, self.label

    def text_of(self, number: int, row: dict[str, Any]) -> str:
        return cell(number, row, self.text)

    def examples(self, split: str) -> tuple[list[Tensor], list[int]]:
        rows = self.rows(split)
        tokens, cut_count = self._tokenize(rows)
        if cut_count:
            log.warning("texts are cut to the recipe's length", extra={"split": split, "texts": cut_count})
        return tokens, self._targets(rows)

    def groups(self, split: str) -> list[str]:
        return [*self.people(split).values()]

    def batch(self, items: list[Tensor]) -> dict[str, Tensor]:
        return {
            "input_ids": pad_sequence(items, batch_first=True, padding_value=self.tokenizer.pad_token_id),
            "attention_mask": pad_sequence([torch.ones_like(item) for item in items], batch_first=True),
        }

    def findings(self, show: bool) -> Iterator[CheckResult]:
        """Yield the lines of `murmur client check`: the size of each class, and how many texts are cut."""
        yield from super().findings(show)
        for split in ("train", "test"):
            rows = self.rows(split)
            counts = Counter(self._targets(rows))
            _, cut_count = self._tokenize(rows)
            classes = ", ".join(f"{name} {counts[number]:,}" for number, name in enumerate(self.classes))
            yield CheckResult(f"classes {split}", "green", classes)
            if cut_count:
                problem = f"{cut_count:,} of {len(rows):,} are cut to {self.length} tokens"
                yield CheckResult(f"texts {split}", "yellow", problem, "raise length in the recipe's [model]")

    def predict(self, model: nn.Module, source: Path, out: Path) -> str:
        """Write the rows of `source` to `out` with their likeliest class and probabilities, and return a summary."""
        rows = read_rows(source, [self.text])
        tokens, cut_count = self._tokenize(rows)
        self.write_predictions(model, tokens, as_table(rows), out)
        summary = f"{out} has {len(rows):,} rows"
        if cut_count:
            summary += f"; {cut_count:,} texts were cut to {self.length} tokens"
        return summary

    def _targets(self, rows: Rows) -> list[int]:
        return [self.class_number(cell(number, row, self.label)) for number, row in rows.items()]

    def _tokenize(self, rows: Rows) -> tuple[list[Tensor], int]:
        """Return the tokens of each text, cut to `length`, and how many texts were cut."""
        texts = [self.text_of(number, row) for number, row in rows.items()]
        if not texts:
            return [], 0
        cut_count = sum(len(tokens) > self.length for tokens in self.tokenizer(texts)["input_ids"])
        truncated = self.tokenizer(texts, truncation=True, max_length=self.length)["input_ids"]
        return [torch.tensor(tokens) for tokens in truncated], cut_count
