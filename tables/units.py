"""Units of measurements: the conversion from one to another, also between mass and amount of a known substance."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

_PREFIXES = {"k": 1e3, "": 1.0, "d": 1e-1, "c": 1e-2, "m": 1e-3, "µ": 1e-6, "u": 1e-6, "n": 1e-9, "p": 1e-12,
             "f": 1e-15}  # fmt: skip
_BASES = {"g": "mass", "mol": "amount", "L": "volume", "l": "volume", "m": "length", "Pa": "pressure",
          "Eq": "charge", "U": "activity", "IU": "activity"}  # fmt: skip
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
    "m2": ("area", 1.0),
    "cm2": ("area", 1e-4),
    "mm3": ("volume", 1e-6),
    "µkat": ("activity", 60.0),
}
_SAME = {"kilograms": "kg", "pounds": "lb", "inches": "in", "year": "years", "yr": "years", "y": "years", "a": "years",
         "month": "months", "week": "weeks", "day": "days", "d": "days", "mm Hg": "mmHg", "torr": "mmHg",
         "percent": "%", "hours": "h", "minutes": "min", "yrs": "years", "hr": "h", "hrs": "h", "sec": "s",
         "mmhg": "mmHg", "kg": "kg", "kpa": "kPa", "ml": "mL", "dl": "dL", "mg": "mg", "mmol": "mmol", "bpm": "1/min",
         "beats/min": "1/min", "cells": "1", "mM": "mmol/L", "µM": "µmol/L", "uM": "µmol/L", "nM": "nmol/L",
         "G/L": "10^9/L", "G/l": "10^9/L", "T/L": "10^12/L", "T/l": "10^12/L", "K/µL": "10^3/µL", "K/uL": "10^3/µL",
         "m^2": "m2", "mm^3": "mm3", "ukat": "µkat", "°c": "°C", "degc": "°C", "celsius": "°C", "°f": "°F",
         "degf": "°F", "fahrenheit": "°F", "kelvin": "kelvin"}  # fmt: skip
_CELSIUS = {"°C": (1.0, 0.0), "°F": (5 / 9, -160 / 9), "kelvin": (1.0, -273.15)}  # factor and offset to °C
_IFCC = {"mmol/mol": (1.0, 0.0), "%": (10.929, -10.929 * 2.15)}  # HbA1c: IFCC = 10.929 × (NGSP − 2.15)
_CHARGES = {"sodium|na|potassium|k|chloride|cl|bicarbonate|hco3|lithium|lactate": 1, "calcium|ca|magnesium": 2}
_DERIVED = (
    r"\w*hydroxy\w*|\w*(gen|id|at|er|kin)ase|binding|globulin|sul(f|ph)ate|peptide|glyc\w+ted|a1c"  # other molecules
)
UREA = 60.06
UREA_NITROGEN = 28.01
SUBSTANCES = {  # g/mol, by the whole words of a column's name or label
    r"cholesterol|cholest[eé]r\w+|t?chol|[lh]dlc?": 386.65,
    r"trigly\w*|trigs?": 885.4,
    "(urea|harnstoff) (n|nitrogen|stickstoff)|harnstoffstickstoff|bun": UREA_NITROGEN,
    "glucose|glukose|gluc": 180.16,
    "cr[eé]atinine?|creat?|kreatinin": 113.12,
    r"(urea|harnstoff)(?! (n|nitrogen|stickstoff)\b)": UREA,
    "uric acid|urate|harnsäure": 168.11,
    "bilirubine?": 584.66,
    "haemoglobin|h[eé]moglobine?|hämoglobin|hg?b(?! ?a1)": 16114.0,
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
    "thyroxine|^(free |total |serum |f|t)?t4": 776.87,
    "lithium": 6.94,
    "digoxin": 780.94,
}


@dataclass(frozen=True, slots=True)
class _Unit:
    dimension: str
    factor: float


@dataclass(frozen=True, slots=True)
class Conversion:
    """From one unit to another. grams: the molar mass that it relies on, if any."""

    times: float = 1.0
    plus: float = 0.0
    grams: float | None = None

    def __call__(self, value: float) -> float:
        return value if self.is_identity else float(f"{value * self.times + self.plus:.14g}")  # 2.01 m is 201 cm

    @property
    def is_identity(self) -> bool:
        return abs(self.times - 1) < 1e-12 and not self.plus


def conversion(before: str, after: str, about: str = "", header: str = "") -> Conversion | None:
    """The conversion from one unit to another; None if unknown.

    about: the column's name and label, which identify the substance: 1 mmol/L of cholesterol is 38.67 mg/dL.
    header: the table's name for the column. If it names another substance, only urea and its nitrogen convert.
    """
    before = _plain(before)
    after = _plain(after)
    if before == after:
        return Conversion()
    for scales in (_CELSIUS, _IFCC if re.search("a1c|glyc(osyl)?ated", about, re.IGNORECASE) else {}):
        if before in scales and after in scales:
            (times, plus) = scales[before]
            (other_times, other_plus) = scales[after]
            return Conversion(times / other_times, (plus - other_plus) / other_times)
    one = _unit(before)
    other = _unit(after)
    if not one or not other:
        return None
    if one.dimension == other.dimension:
        return Conversion(one.factor / other.factor)
    (top, _, bottom) = one.dimension.partition("/")
    (other_top, _, other_bottom) = other.dimension.partition("/")
    if bottom != other_bottom or bottom == "amount":
        return None  # in a ratio such as mg/mmol, the denominator may be another substance than the name's
    grams = molar_mass(about)
    theirs = molar_mass(header)
    if grams and theirs and grams != theirs:
        if {grams, theirs} != {UREA, UREA_NITROGEN}:
            return None
        grams = theirs if top == "mass" else grams
    per_mole = {"amount": 1.0, "mass": grams, "charge": _named(_CHARGES, about)}
    if not (here := per_mole.get(top)) or not (there := per_mole.get(other_top)):
        return None
    return Conversion(one.factor / other.factor * there / here, grams=grams if "mass" in (top, other_top) else None)


def factor(before: str, after: str, about: str = "") -> float | None:
    """Factor from one unit to another; None if it is unknown, or if no factor is right, as for °F."""
    change = conversion(before, after, about)
    return change.times if change and not change.plus else None


def stated(cell: str) -> str:
    """The unit that a cell names, also in brackets; empty if it names none."""
    text = cell.strip().strip("[]()").strip()
    return text if text and not text.isdigit() and (_unit(text) or _plain(text) in _CELSIUS) else ""


def in_name(name: str) -> str:
    """The unit in a column's name, as in `Cholesterol (mg/dL)`; empty if it has none."""
    return next(filter(None, map(stated, re.findall(r"[\[(](.*?)[\])]", name))), "")


def molar_mass(about: str) -> float | None:
    """g/mol of the substance in a column's name or label; None if there is none, or several."""
    plain = re.sub(
        r"(?<![\d,])25[ _-]?hydroxy[ _-]?", "25 oh ", re.sub(r"1[,_]25[ _-]?", "dihydroxy ", about.casefold())
    )
    return None if _named({_DERIVED: 1}, plain) else _named(SUBSTANCES, plain)


def others(unit: str, about: str = "") -> Iterator[tuple[str, Conversion]]:
    """Units in which the same is often measured, with their conversion to this one."""
    common = ("mg/dL", "mmol/L", "µmol/L", "g/L", "g/dL", "mg/L", "µg/L", "nmol/L", "pmol/L", "kg", "lb", "g", "cm",
              "m", "in", "mm", "mmHg", "kPa", "years", "months", "days", "%", "1", "°C", "°F", "mmol/mol")  # fmt: skip
    for other in common:
        if (change := conversion(other, unit, about)) and not change.is_identity:
            yield other, change


def _named(numbers: Mapping[str, float], about: str) -> float | None:
    """The number of the one pattern that matches whole words."""
    text = re.sub(r"[_\s.-]+", " ", about.casefold())
    matches = {n for names, n in numbers.items() if re.search(rf"(?<![^\W\d])({names})(?![^\W\d])", text)}
    return matches.pop() if len(matches) == 1 else None


def _plain(unit: str) -> str:
    text = re.sub("(?<=10)(?=[³⁶⁹¹])", "^", unit.strip().replace("º", "°"))
    text = unicodedata.normalize("NFKC", text).replace("μ", "µ").replace("mcg", "µg").replace("° ", "°")
    return _SAME.get(text, _SAME.get(text.casefold(), text))


def _unit(text: str) -> _Unit | None:
    top, slash, bottom = _plain(text).partition("/")
    one = _simple(top or (slash and "1"))
    if not slash or one is None:
        return one
    other = _simple(bottom)
    return other and _Unit(f"{one.dimension}/{other.dimension}", one.factor / other.factor)


def _simple(text: str) -> _Unit | None:
    text = _plain(text)
    if text in _OTHERS:
        return _Unit(*_OTHERS[text])
    if power := re.fullmatch(r"[x×*]? ?10(?:\^|\*\*?|[eE])(\d\d?)", text):
        return _Unit("share", 10.0 ** int(power[1]))
    for base, dimension in _BASES.items():
        if text.casefold().endswith(base.casefold()) and (prefix := text[: -len(base)]) in _PREFIXES:
            return _Unit(dimension, _PREFIXES[prefix])
    return None
