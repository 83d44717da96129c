"""Labels of merged categories, and labels that already name their unit, as those of REDCap and SPSS often do."""

from collections.abc import Iterable


def merged_name(names: Iterable[str]) -> str:
    """Return the code or label of the category that stands for several: "Male + Other"."""
    return " + ".join(names)


def without_unit(label: str, unit: str) -> str:
    """Return a label without the unit at its end: "Age" for "Age (years)", "Age [years]", or "Age in years"."""
    if not unit:
        return label

    for ending in (f"({unit})", f"(in {unit})", f"[{unit}]", f", in {unit}", f", {unit}", f" in {unit}"):
        name = label[: -len(ending)].rstrip()
        if name and label[-len(ending) :].lower() == ending.lower():
            return name
    return label
