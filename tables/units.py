"""Units of measurements: the factor from one to another, also between mass and amount of a known substance."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

_PREFIXES = {"k": 1e3, "": 1.0, "d": 1e-1, "c": 1e-2, "m": 1e-3, "µ": 1e-6, "u": 1e-6, "n": 1e-9, "p": 1e-12}
_BASES = {"g": "mass", "mol": "amount", "L": "volume", "l": "volume", "m": "length", "Pa": "pressure"}
_OTHERS = {  # unit: dimension, factor to the dimension's base unit
    "mmHg": ("pressure", 133.322),
    "cmH2O": ("pressure", 98.0665),
    "bar": ("pressure", 1e5),
    "in": ("length", 0.0254),
    "ft": ("length", 0.3048),
    "lb": ("mass", 453.592),
    "lbs": ("mass", 453.592),
    "oz": ("mass", 28.3495),
    "h": ("time", 3600.0),
    "min": ("time", 60.0),
    "s": ("time", 1.0),
    "days": ("time", 86400.0),
    "weeks": ("time", 604800.0),
    "months": ("time", 2629746.0),
    "years": ("time", 31556952.0),
    "%": ("share", 0.01),
    "1": ("share", 1.0),
}
_SAME = {"kilograms": "kg", "pounds": "lb", "inches": "in", "year": "years", "yr": "years", "y": "years", "a": "years",
         "month": "months", "week": "weeks", "day": "days", "d": "days", "mm Hg": "mmHg", "torr": "mmHg",
         "percent": "%", "hours": "h", "minutes": "min"}  # fmt: skip
SUBSTANCES = {  # g/mol, by the whole words of a column's name or label
    r"cholesterol|cholest[eé]r\w+|t?chol|[lh]dlc?": 386.65,
    r"trigly\w*|trigs?": 885.4,
    "urea nitrogen|bun": 28.01,
    "glucose|glukose|gluc": 180.16,
    "cr[eé]atinine?|creat|kreatinin": 113.12,
    "(urea|harnstoff)(?! nitrogen)": 60.06,
    "uric acid|urate|harnsäure": 168.11,
    "bilirubine?": 584.66,
    "haemoglobin|h[eé]moglobine?|hämoglobin": 16114.0,
    "calcium": 40.08,
    "magnesium": 24.305,
    "phosph|phosphate?|phosphorus": 30.97,
    "sodium": 22.99,
    "potassium": 39.1,
    "chloride": 35.45,
    "iron": 55.845,
    "lactate": 90.08,
    "ammonia": 17.03,
    "cortisol": 362.46,
    "testosterone": 288.42,
    "estradiol|oestradiol": 272.38,
    "(?<!oh )progesterone": 314.46,
    "vitamin d|25 oh": 400.64,
    "vitamin b12|b12": 1355.37,
    "folate|folic": 441.4,
    "homocysteine?": 135.18,
    "thyroxine|t4": 776.87,
    "lithium": 6.94,
    "digoxin": 780.94,
}


@dataclass(frozen=True, slots=True)
class _Unit:
    dimension: str
    factor: float


def factor(before: str, after: str, about: str = "") -> float | None:
    """Factor from one unit to another; None if unknown.

    about: the column's name and label, which identify the substance: 1 mmol/L of cholesterol is 38.67 mg/dL.
    """
    if _plain(before) == _plain(after):
        return 1.0
    one, other = _unit(before), _unit(after)
    if not one or not other:
        return None
    if one.dimension == other.dimension:
        return one.factor / other.factor
    weight = molar_mass(about)
    if not weight or one.dimension.replace("amount", "mass") != other.dimension.replace("amount", "mass"):
        return None
    if "amount" in one.dimension.partition("/")[2] + other.dimension.partition("/")[2]:
        return None  # a ratio such as mg/mmol, whose denominator may be another substance than the name's
    return one.factor / other.factor * (weight if one.dimension.startswith("amount") else 1 / weight)


def stated(cell: str) -> str:
    """The unit that a cell names, also in brackets; empty if it names none."""
    text = cell.strip().strip("[]()").strip()
    return text if text and not text.isdigit() and _unit(text) else ""


def in_name(name: str) -> str:
    """The unit in a column's name, as in `Cholesterol (mg/dL)`; empty if it has none."""
    return next(filter(None, map(stated, re.findall(r"[\[(](.*?)[\])]", name))), "")


def molar_mass(about: str) -> float | None:
    """g/mol of the substance in a column's name or label; None if there is none, or several."""
    text = re.sub(r"[_\s.-]+", " ", about.casefold())
    found = {grams for names, grams in SUBSTANCES.items() if re.search(rf"(?<![^\W\d])({names})(?![^\W\d])", text)}
    return found.pop() if len(found) == 1 else None


def others(unit: str, about: str = "") -> Iterator[tuple[str, float]]:
    """Units in which the same is often measured, with their factor to this one."""
    common = ("mg/dL", "mmol/L", "µmol/L", "g/L", "g/dL", "mg/L", "µg/L", "ng/mL", "nmol/L", "pmol/L", "kg", "lb", "g",
              "cm", "m", "in", "mm", "mmHg", "kPa", "years", "months", "days", "%", "1")  # fmt: skip
    for other in common:
        times = factor(other, unit, about)
        if times and abs(times - 1) > 1e-9:
            yield other, times


def _plain(unit: str) -> str:
    text = unit.strip().replace("μ", "µ").replace("mcg", "µg")
    return _SAME.get(text, _SAME.get(text.casefold(), text))


def _unit(text: str) -> _Unit | None:
    top, slash, bottom = _plain(text).partition("/")
    one = _simple(top)
    if not slash or one is None:
        return one
    other = _simple(bottom)
    return other and _Unit(f"{one.dimension}/{other.dimension}", one.factor / other.factor)


def _simple(text: str) -> _Unit | None:
    text = _plain(text)
    if text in _OTHERS:
        return _Unit(*_OTHERS[text])
    for base, dimension in _BASES.items():
        if text.casefold().endswith(base.casefold()) and (prefix := text[: -len(base)]) in _PREFIXES:
            return _Unit(dimension, _PREFIXES[prefix])
    return None
