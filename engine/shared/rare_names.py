"""One code for all names that are rare at every site, in encoders that would otherwise fail on them.

Such names stay at their sites. So the encoder gets a further name instead, which `transform` puts in their place.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from murmur.protocol.studies import MIN_PEOPLE

from .sums import Sums, plain_name

RARE = "~rare"  # sorts after Latin letters, so the other names keep their codes
RARE_ATTRIBUTE = "rare_names_"  # of an encoder: for each column, the name that stands for rare ones, or None


def add_rare_names(
    names_by_column: Sequence[list[Any]], counts_by_column: Sequence[Mapping[Any, int]], sums: Sums
) -> dict[str, Any]:
    """Append the further name to each column that needs it, and return the encoder's attributes."""
    if not sums.lacks_names:
        return {}
    columns = zip(counts_by_column, names_by_column, strict=True)
    rare_rows = sums.add_sizes(sum(counts[name] for name in counts.keys() - names) for counts, names in columns)

    stand_ins = [_stand_in(names) if rows else None for names, rows in zip(names_by_column, rare_rows, strict=True)]
    sums.notes.discard(sums.note_on_names)
    for place, (names, rows, stand_in) in enumerate(zip(names_by_column, rare_rows, stand_ins, strict=True), 1):
        if rows:
            names.append(stand_in)
            number = f"{rows:,}" if rows >= MIN_PEOPLE else f"fewer than {MIN_PEOPLE}"
            column = f" in column {place}" if len(stand_ins) > 1 else ""
            sums.notes.add(
                f"{number} rows have names{column} that are rare at every site, and count as {stand_in!r}. To keep "
                "such names, write the full list into the code"
            )
    return {"attributes": {RARE_ATTRIBUTE: stand_ins}}


def without_rare_names(encoder: Any, data: Any) -> Any:
    """Return the argument of an encoder's `transform`, with each unknown name replaced by the further name."""
    stand_ins = vars(encoder)[RARE_ATTRIBUTE]
    if hasattr(encoder, "classes_"):
        return _replaced(np.ravel(data), encoder.classes_, stand_ins[0])

    is_frame = hasattr(data, "iloc")
    table: Any = data.copy() if is_frame else np.array(data, object)
    if table.shape[1:] != (len(stand_ins),):  # the encoder explains it
        return data
    for place, (known, stand_in) in enumerate(zip(encoder.categories_, stand_ins, strict=True)):
        if stand_in is not None and is_frame:
            table.isetitem(place, _replaced(table.iloc[:, place], known, stand_in))
        elif stand_in is not None:
            table[:, place] = _replaced(table[:, place], known, stand_in)
    return table


def _stand_in(names: Sequence[Any]) -> Any:
    """Return `RARE` for texts. For numbers, return the first of 99, 999, … that is larger than all."""
    if any(isinstance(name, str) for name in names):
        return RARE
    largest = max((name for name in names if name is not None and name == name), default=0)
    number = 99
    while number <= largest:
        number = 10 * number + 9
    return number


def _replaced(column: Any, known: Any, stand_in: Any) -> Any:
    known_names = set(map(plain_name, known))
    names = [name if name in known_names else stand_in for name in map(plain_name, column)]
    return np.array(names, known.dtype if known.dtype.kind in "Of" else None)
