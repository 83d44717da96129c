"""Labels that already name their unit, as those of REDCap and SPSS often do."""

from __future__ import annotations


def without_unit(label: str, unit: str) -> str:
    """Return a label without the unit at its end: "Age" for "Age (years)", "Age [years]", or "Age in years"."""
    if not unit:
        return label

    for ending in (f"({unit})", f"(in {unit})", f"[{unit}]", f", in {unit}", f", {unit}", f" in {unit}"):
        name = label[: -len(ending)].rstrip()
        if name and label[-len(ending) :].lower() == ending.lower():
            return name
    return label
