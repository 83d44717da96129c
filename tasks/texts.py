"""Predicts a class, findings or a number for texts, with a pretrained encoder such as BERT. See docs/language.md."""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import cached_property, partial
from itertools import takewhile
from pathlib import Path
from typing import Annotated, Any, ClassVar, Self

import numpy as np
import torch
from pydantic import Field, model_validator
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from murmur import CheckResult
from murmur.protocol.errors import OperatorError
from murmur.tables.files.text import decode
from murmur.tables.grid import find

from .folders.class_folders import NO_LABEL_IN_PATH, fitting_files, text_cases_in
from .folders.patterns import Pattern
from .folders.text_folders import tables_in, with_a_text_on_each_line, with_named_splits
from .language.final_labels import final_labels_or_rows
from .language.labelled_lines import table_or_labelled_lines
from .language.parallel_lines import read_parallel_lines
from .language.tokens import check_vocabulary, normalized, review_tokens
from .networks.classifier import Classifier
from .reading.columns import find_columns
from .reading.damaged_text import report_damage
from .reading.examples import Array, Case, Example, Input
from .reading.problems import UNREADABLE_TABLE, LeftOut, Problems, Unusable
from .reading.rows import Row, Rows, as_table, cell, filled_cell, with_constant_column

NO_TEXT = "a case has no text and is left out", "fill it in if you can"

PREDICTION_CODE = """\
tokenizer = transformers.AutoTokenizer.from_pretrained(folder)


@torch.no_grad()
def predict(text):
    tokens = tokenizer(text.strip(), add_special_tokens=False)["input_ids"][:{most_tokens}]
    windows = [{opening} + tokens[start : start + {step}] + {closing} for start in range(0, len(tokens), {step})]
    total = sum(len(window) * model(input_ids=torch.tensor([window])).logits[0] for window in windows)
    logits = total / sum(map(len, windows))
    return {result}
"""


class Texts(Classifier):
    """A task that classifies the texts in a site's table.

    Attributes:
        folder: Instead of a table, a folder with a subfolder for each class, and a file for each text.
        text: Short for `columns = {text = …}`. Several columns are joined, each on its own line.
        length: The number of tokens that the model reads at once.
        windows: The most windows of that length into which a text is divided. The rest of a longer one is cut.
    """

    shared_options: ClassVar[tuple[str, ...]] = (*Classifier.shared_options, "length", "windows")
    free_options: ClassVar[tuple[str, ...]] = (*Classifier.free_options, "windows")
    auto_class: ClassVar[str] = "AutoModelForSequenceClassification"
    name: ClassVar[str] = "texts"
    noun: ClassVar[str] = "text"

    folder: str = ""
    text: str | int | Annotated[tuple[str | int, ...], Field(min_length=1)] = "text"
    length: int = Field(default=256, ge=4)
    windows: int = Field(default=16, ge=1)

    @model_validator(mode="before")
    @classmethod
    def _take_several_texts_from_columns(cls, options: Any) -> Any:
        columns: Any = options.get("columns")
        if not isinstance(columns, dict) or not isinstance(columns.get("text"), list | tuple):
            return options
        other_columns = {name: column for name, column in columns.items() if name != "text"}
        return options | {"text": columns["text"], "columns": other_columns}

    @model_validator(mode="after")
    def _check_folder(self) -> Self:
        if self.folder and (self.table or self.file):
            raise ValueError("the texts are in a folder or in a table: remove one")
        return self

    @cached_property
    def tokenizer(self) -> Any:
        tokenizer = self.from_base("AutoTokenizer")
        check_vocabulary(tokenizer)
        if tokenizer.pad_token_id is None:
            raise OperatorError("the base has no padding token: choose an encoder such as BERT").without_data()

        # Many tokenizers state no limit.
        positions = getattr(self.from_base("AutoConfig"), "max_position_embeddings", self.length)
        limit = min(tokenizer.model_max_length, positions)
        if self.length > limit:
            raise OperatorError(f"the base reads {limit} tokens: lower length in the recipe's [model]").without_data()
        return tokenizer

    def input_columns(self) -> tuple[str, ...]:
        return ("text",)

    def renamed_columns(self) -> dict[str, str | int]:
        first_column = self.text[0] if isinstance(self.text, tuple) else self.text  # `read_rows` adds the others to it
        return {"text": first_column} | super().renamed_columns()

    def files_folder(self) -> str:
        return self.folder

    def folder_cases(self, folder: str, problems: Problems) -> list[Case]:
        """Return the cases of a folder's tables, or of its text files with the labels and splits that paths name."""
        if folder and (tables := tables_in(Path(folder).expanduser(), self.ignore)):
            try:
                cases = self._cases_of_tables(folder, with_named_splits(tables, self.split_map, problems), problems)
            except (OperatorError, OSError) as error:  # it may quote a table, so it stays at the site like a name
                problems.errors[UNREADABLE_TABLE].append(str(error))
                return []
        else:
            cases = with_a_text_on_each_line(self._cases_of_text_files(folder, problems), problems)
        return [replace(case, number=number) for number, case in enumerate(cases, 1)]

    def read_targets(self, cases: list[Case], problems: Problems) -> Iterable[tuple[Case, Any]]:
        """Also leave out the cases whose text is missing, like those whose label is."""
        with_text = list[Case]()
        for case in cases:
            with problems.catching(case.name):
                if not cell(case.cells, "text"):
                    raise LeftOut(*NO_TEXT)
                with_text.append(case)
        return super().read_targets(with_text, problems)

    def read_rows(self, table: Path, problems: Problems) -> Rows:
        """Return the rows of a table, or else a file's lines, whose labels are in them or in the file `label`."""
        names_no_columns = self.text == "text" and not self.columns
        if names_no_columns and (label_file := self.label_file_of(table)):
            return read_parallel_lines(table, label_file, str(self.label))
        if isinstance(self.text, tuple):
            return _with_joined_columns(super().read_rows(table, problems), [*map(str, self.text)])

        names = self.renamed_columns()
        columns = str(names.get("label", "label")), str(names["text"])
        may_end_in_label = self._outcome.has_one_class and columns in (("label", "text"), ("2", "1"))
        read_otherwise = partial(self._read_table_or_lines, table)
        if may_end_in_label:
            return final_labels_or_rows(table, columns, self.site_labels.is_known, read_otherwise, problems)
        return read_otherwise(problems)

    def read_input(self, case: Case, problems: Problems) -> Input:
        """Return the windows of a text. Each has the special tokens that the base expects around a text."""
        text = filled_cell(case.cells, "text")
        report_damage(case.cells["text"], case.name, problems)

        tokens = self.tokenizer(text, add_special_tokens=False)["input_ids"]
        if not tokens:
            raise Unusable("the base's tokenizer leaves nothing of a text", "correct the text, or remove the row")

        step = self._tokens_in_window
        if len(tokens) > self.windows * step:
            rule = f"a text is cut after {self.windows * step:,} tokens", "raise windows in the recipe's [model]"
            problems.record_cut(rule, case.name)

        opening, closing = self._special_tokens
        starts = range(0, len(tokens), step)[: self.windows]
        windows = [np.array([*opening, *tokens[start : start + step], *closing]) for start in starts]
        return Input(arrays=windows, original=normalized(text))

    def review(self, examples: list[Example], problems: Problems) -> None:
        if examples:
            review_tokens(self.tokenizer, examples, problems)

    def batch(self, parts: list[Array]) -> dict[str, Tensor]:
        windows = [torch.tensor(part) for part in parts]
        return {
            "input_ids": pad_sequence(windows, batch_first=True, padding_value=self.tokenizer.pad_token_id),
            "attention_mask": pad_sequence([torch.ones_like(window) for window in windows], batch_first=True),
        }

    def findings(self, show: bool) -> Iterator[CheckResult]:
        """Yield the lines of `murmur client check`, with the first text as the model gets it if `show` is true."""
        yield from super().findings(show)
        if not self.site.examples:
            return

        long_count = sum(len(example.arrays) > 1 for example in self.site.examples)
        if long_count:
            yield CheckResult("texts", "green", f"{long_count:,} are read in several windows of {self.length} tokens")
        first_window = self.tokenizer.decode(self.site.examples[0].arrays[0].tolist())
        yield CheckResult("example", "green", first_window if show else "--show-values shows one as the model gets it")

    def predict(self, model: nn.Module, source: Path, out: Path) -> str:
        """Write the rows of `source` to `out` with their predictions, and return a summary with any warnings."""
        problems = Problems()
        examples = self.new_examples(self.new_cases(source, problems), problems)
        rows = {example.case.number: example.case.row for example in examples}
        self.write_predictions(model, examples, as_table(rows), out)
        return problems.with_warnings(f"{out} has {len(rows):,} rows")

    def save_preprocessing(self, folder: Path) -> None:
        self.tokenizer.save_pretrained(folder)  # the base's own files may not name the tokenizer's class

    def prediction_code(self) -> str:
        opening, closing = self._special_tokens
        step = self._tokens_in_window
        values = {"most_tokens": self.windows * step, "step": step, "opening": opening, "closing": closing}
        return PREDICTION_CODE.format(**values, result=self.result_code())

    def for_onnx(self, model: nn.Module) -> tuple[nn.Module, dict[str, Tensor]]:
        """Return the model for single windows, with a full window and a padded one as its inputs."""
        opening, closing = self._special_tokens
        tokens = np.arange(self._tokens_in_window) % len(self.tokenizer)
        windows = [np.array([*opening, *words, *closing]) for words in (tokens, tokens[:1])]
        return self.for_export(model), self.batch(windows)

    def _cases_of_text_files(self, folder: str, problems: Problems) -> list[Case]:
        cases = list[Case]()
        for case in self.labelled_files(folder, partial(text_cases_in, labels=self.site_labels), problems):
            with problems.reading(case.name):
                cells = {**case.cells, "text": _read_text(*case.files)}
                cases.append(Case(name=case.name, path=case.path, cells=cells, row=cells))
        return cases

    def _cases_of_tables(self, folder: str, tables: list[Case], problems: Problems) -> list[Case]:
        """Return the cases of several tables. If none has a column of labels, each one's path names its class."""
        if self.pattern:
            tables = fitting_files(tables, Pattern(self.pattern), problems)
        rows_by_name = {table.name: self.labelled_rows(table.files[0], problems) for table in tables}
        label_column = str(self.renamed_columns().get("label", "label"))
        has_labels = any(find(rows.columns, label_column) for rows in rows_by_name.values())
        if self._outcome.has_one_class and not has_labels:
            tables = self.labelled_files(folder, lambda _: tables, problems) or tables
            problems.errors.pop(NO_LABEL_IN_PATH, None)  # the missing column is reported instead

        cases = list[Case]()
        for table in tables:
            rows = rows_by_name[table.name]
            if "label" in table.cells:
                rows = with_constant_column(rows, label_column, table.cells["label"])

            split = table.cells.get("split", "")
            for case in self.cases_of_rows(table.files[0], rows, problems, split):
                cells = {name: table.cells[name] for name in ("person", "split") if name in table.cells} | {
                    **case.cells
                }
                cases.append(replace(case, name=f"{case.name} of {table.name}", path=table.path, cells=cells))
        return cases

    def _read_table_or_lines(self, table: Path, problems: Problems) -> Rows:
        """Return the rows of a table, or else a file's lines that begin with their labels."""
        names = self.renamed_columns()
        has_positions = (names.get("label"), names["text"]) == (1, 2)
        if not has_positions and names != {"text": "text"}:
            return super().read_rows(table, problems)

        columns = ("1", "2") if has_positions else ("label", "text")
        read_as_table = partial(super().read_rows, table, problems)
        return table_or_labelled_lines(table, columns, read_as_table, problems)

    @cached_property
    def _special_tokens(self) -> tuple[list[int], list[int]]:
        """The tokens that the tokenizer adds before and after a text, such as [CLS] and [SEP]."""
        encoded = self.tokenizer("a", return_special_tokens_mask=True)
        tokens = encoded["input_ids"]
        is_added = encoded["special_tokens_mask"]
        opening_count = len([*takewhile(bool, is_added)])
        closing_start = len(tokens) - (sum(is_added) - opening_count)
        return tokens[:opening_count], tokens[closing_start:]

    @property
    def _tokens_in_window(self) -> int:
        return self.length - sum(map(len, self._special_tokens))


def _with_joined_columns(rows: Rows, names: list[str]) -> Rows:
    """Return a table's rows with the filled cells of these columns in the first one. The others then count as used."""
    first, *others = find_columns(rows, names, {name: name for name in names}, ignored=()).values()
    by_number = dict[int, Row]()
    for number, row in rows.by_number.items():
        texts = [cell(row, column) for column in (first, *others)]
        by_number[number] = {**row, first: "\n".join(filter(None, texts))}
    return replace(rows, by_number=by_number, columns=[column for column in rows.columns if column not in others])


def _read_text(file: Path) -> str:
    try:
        text, _ = decode(file.read_bytes())
    except OperatorError, OSError:
        raise Unusable("a file can't be read as text", "save it as UTF-8, or remove it") from None
    return text
