"""Refuses the empty tokenizer that transformers returns offline, without an error, for files that are not cached.

It would turn every word into the unknown token. Imports neither torch nor transformers.
"""

import sys
from collections.abc import Sequence
from functools import wraps
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

TOKENIZERS = "transformers.tokenization_utils_base"
PLACEHOLDER_WORDS = 1  # besides special tokens, an empty SentencePiece tokenizer has the mark for a space


class EmptyTokenizer(OSError):
    """A tokenizer from the hub has no vocabulary."""


def refuse_empty_tokenizers() -> None:
    """Make each tokenizer's `from_pretrained` raise EmptyTokenizer. Call it before transformers is imported."""
    if not any(isinstance(finder, _AfterImport) for finder in sys.meta_path):
        sys.meta_path.insert(0, _AfterImport())


class _AfterImport:
    """An import hook that adds the check. Importing transformers in advance would cost every task seconds."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == TOKENIZERS else None
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_add_check(module: ModuleType) -> None:
            execute(module)
            _add_check(module.PreTrainedTokenizerBase)

        spec.loader.exec_module = execute_and_add_check
        return spec


def _add_check(base_class: Any) -> None:
    load = base_class.from_pretrained.__func__

    @wraps(load)
    def load_and_check(cls: Any, *args: Any, **options: Any) -> Any:
        tokenizer = load(cls, *args, **options)
        is_from_hub = not Path(tokenizer.name_or_path).exists()
        if is_from_hub and len(tokenizer) - len(tokenizer.all_special_tokens) <= PLACEHOLDER_WORDS:
            raise EmptyTokenizer(f"the tokenizer {tokenizer.name_or_path} has no vocabulary")
        return tokenizer

    base_class.from_pretrained = classmethod(load_and_check)
