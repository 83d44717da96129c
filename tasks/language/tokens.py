"""Checks that a base's tokenizer keeps what a site's texts say."""

from typing import Any

import numpy as np

from murmur.protocol.errors import OperatorError

from ..reading.examples import Example
from ..reading.problems import Problems

PLACEHOLDER_WORDS = 1  # besides special tokens, an empty SentencePiece tokenizer has the mark for a space
UNKNOWN_IN_TEXT = 0.2  # a text with a larger share of unknown tokens gets a warning
UNKNOWN_IN_ALL = 0.5  # texts with a larger share in all are refused
CASED_SHARE = 0.05  # of the words with a capital, from which a vocabulary counts as made for cased text
OTHER_BASE = "choose a base for the texts' language, or check the file's encoding"


def check_vocabulary(tokenizer: Any) -> None:
    """Raise OperatorError for the empty tokenizer that transformers makes up if a base lacks its files."""
    if len(tokenizer) - len(tokenizer.all_special_tokens) <= PLACEHOLDER_WORDS:
        raise OperatorError(
            "the base has no vocabulary, so every word would be unknown: write its tokenizer into the model's folder "
            "with tokenizer.save_pretrained, and get the base again"
        ).without_data()


def review_tokens(tokenizer: Any, examples: list[Example], problems: Problems) -> None:
    """Add the problems of texts whose arrays have many unknown tokens, and of a tokenizer that loses letter case."""
    if _loses_case(tokenizer):
        note = "the base's vocabulary has capitals, but its tokenizer lowers them"
        problems.notes.append((note, "if the model is cased, set do_lower_case to false in its tokenizer_config.json"))

    unknown_token = _unknown_token(tokenizer)
    if unknown_token is None:
        return
    markers = [token for token in tokenizer.all_special_ids if token != unknown_token]

    unknown_total = 0
    token_total = 0
    for example in examples:
        tokens = np.concatenate(example.arrays, axis=None)
        tokens = tokens[(tokens >= 0) & ~np.isin(tokens, markers)]
        unknown_count = int((tokens == unknown_token).sum())
        if unknown_count > UNKNOWN_IN_TEXT * len(tokens):
            rule = f"over {UNKNOWN_IN_TEXT:.0%} of a text's tokens are unknown to the base", OTHER_BASE
            problems.warnings[rule].append(example.case.name)
        unknown_total += unknown_count
        token_total += len(tokens)

    if unknown_total > UNKNOWN_IN_ALL * token_total:
        problems.errors["most tokens are unknown to the base", OTHER_BASE].append(
            f"{unknown_total:,} of {token_total:,}"
        )


def normalized(text: str) -> str:
    """Return a text as copies are compared: without regard to letter case and spacing."""
    return " ".join(text.casefold().split())


def _unknown_token(tokenizer: Any) -> int | None:
    """Return the token for unknown words. Tokenizers of bytes know all words, and only name another marker so."""
    markers = (tokenizer.eos_token_id, tokenizer.bos_token_id, tokenizer.pad_token_id)
    return None if tokenizer.unk_token_id in markers else tokenizer.unk_token_id


def _loses_case(tokenizer: Any) -> bool:
    """Return whether a cased vocabulary gets lowercase text, as it does if BERT's tokenizer_config.json is missing."""
    if tokenizer.tokenize("Patient A") != tokenizer.tokenize("patient a"):
        return False
    words = [word for word in tokenizer.get_vocab() if word.isalpha()]
    return sum(word != word.lower() for word in words) > CASED_SHARE * len(words)
