"""Units of measurements: the conversion from one to another, also between mass and amount of a known substance."""

import re
import unicodedata
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

_PREFIXES = {"k": 1e3, "": 1.0, "d": 1e-1, "c": 1e-2, "m": 1e-3, "µ": 1e-6, "u": 1e-6, "n": 1e-9, "p": 1e-12,
             "f": 1e-15}  # fmt: skip
_BASES = {"g": "mass", "mol": "amount", "L": "volume", "l": "volume", "m": "length", "Pa": "pressure",
          "Eq": "charge", "U": "activity", "IU": "activity"}  # fmt: skip
_UNPREFIXED = {  # unit: dimension, factor to the dimension's base unit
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
_SYNONYMS = {
    "kilograms": "kg", "pounds": "lb", "inches": "in", "year": "years", "yr": "years", "y": "years", "a": "years",
    "month": "months", "week": "weeks", "day": "days", "d": "days", "mm Hg": "mmHg", "torr": "mmHg",
    "percent": "%", "hours": "h", "minutes": "min", "yrs": "years", "hr": "h", "hrs": "h", "sec": "s",
    "mmhg": "mmHg", "kg": "kg", "kpa": "kPa", "ml": "mL", "dl": "dL", "mg": "mg", "mmol": "mmol", "bpm": "1/min",
    "beats/min": "1/min", "cells": "1", "mM": "mmol/L", "µM": "µmol/L", "uM": "µmol/L", "nM": "nmol/L",
    "G/L": "10^9/L", "G/l": "10^9/L", "T/L": "10^12/L", "T/l": "10^12/L", "K/µL": "10^3/µL", "K/uL": "10^3/µL",
    "m^2": "m2", "mm^3": "mm3", "ukat": "µkat", "°c": "°C", "degc": "°C", "celsius": "°C", "°f": "°F",
    "degf": "°F", "fahrenheit": "°F", "kelvin": "kelvin",
}  # fmt: skip
_CELSIUS = {"°C": (1.0, 0.0), "°F": (5 / 9, -160 / 9), "kelvin": (1.0, -273.15)}  # factor and offset to °C
_IFCC = {"mmol/mol": (1.0, 0.0), "%": (10.929, -10.929 * 2.15)}  # HbA1c: IFCC = 10.929 × (NGSP − 2.15)
_CHARGES = {"sodium|na|potassium|k|chloride|cl|bicarbonate|hco3|lithium|lactate": 1, "calcium|ca|magnesium": 2}
# Words for other molecules than the substance in the same name, as in "creatine kinase" or "glycated hemoglobin".
_DERIVED = r"\w*hydroxy\w*|\w*(gen|id|at|er|kin)ase|binding|globulin|sul(f|ph)ate|peptide|glyc\w+ted|a1c"
_COMMON_UNITS = ("mg/dL", "mmol/L", "µmol/L", "g/L", "g/dL", "mg/L", "µg/L", "nmol/L", "pmol/L", "kg", "lb", "g", "cm",
                 "m", "in", "mm", "mmHg", "kPa", "years", "months", "days", "%", "1", "°C", "°F",
                 "mmol/mol")  # fmt: skip
_PLURAL_UNITS = ("minutes", "hours", "hrs", "days", "weeks", "months", "years", "yrs")
_MEASURED_IN_SECONDS = re.compile(r"(time|duration|latency|interval|delay|period|second|sec|ptt|zeit|dauer|durée)$")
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
    """A dimension such as "mass/volume", and the factor to that dimension's base unit."""

    dimension: str
    factor: float


@dataclass(frozen=True, slots=True)
class Conversion:
    """A linear conversion from one unit to another. Call it with a value.

    Attributes:
        times: The factor.
        plus: The offset, which is added after the factor.
        molar_mass: The molar mass in g/mol that the factor relies on, if any.
    """

    times: float = 1.0
    plus: float = 0.0
    molar_mass: float | None = None

    def __call__(self, value: float) -> float:
        if self.is_identity:
            return value
        return float(f"{value * self.times + self.plus:.14g}")  # rounded, so that 2.01 m is exactly 201 cm

    @property
    def is_identity(self) -> bool:
        return abs(self.times - 1) < 1e-12 and not self.plus


def find_conversion(before: str, after: str, description: str = "", header: str = "") -> Conversion | None:
    """Return the conversion from one unit to another, or None if it is unknown.

    Args:
        before: The unit to convert from.
        after: The unit to convert to.
        description: The column's name and label, which identify the substance: 1 mmol/L of cholesterol is 38.67 mg/dL.
        header: The table's name for the column. If it names another substance, only urea and its nitrogen convert
            between mass and amount.
    """
    before = _standard_spelling(before)
    after = _standard_spelling(after)
    if before == after:
        return Conversion()

    # Temperatures and HbA1c have scales with different zeros. Both units are related to one reference scale.
    offset_scales = [_CELSIUS]
    if re.search("a1c|glyc(osyl)?ated", description, re.IGNORECASE):
        offset_scales.append(_IFCC)
    for scales in offset_scales:
        if before in scales and after in scales:
            times_before, plus_before = scales[before]
            times_after, plus_after = scales[after]
            return Conversion(times_before / times_after, (plus_before - plus_after) / times_after)

    unit_before = _parse_unit(before)
    unit_after = _parse_unit(after)
    if not unit_before or not unit_after:
        return None
    if unit_before.dimension == unit_after.dimension:
        return Conversion(unit_before.factor / unit_after.factor)
    return _substance_conversion(unit_before, unit_after, description, header)


def factor(before: str, after: str, name_and_label: str = "") -> float | None:
    """Return the factor from one unit to another, or None if it is unknown or no factor is right, as for °F.

    The column's name and label identify the substance.
    """
    conversion = find_conversion(before, after, name_and_label)
    return conversion.times if conversion and not conversion.plus else None


def stated_unit(cell: str) -> str:
    """Return the unit that a cell names, with or without brackets, or "" if it names none."""
    text = cell.strip().strip("[]()").strip()
    if not text or text.isdigit():
        return ""
    is_unit = _parse_unit(text) or _standard_spelling(text) in _CELSIUS
    return text if is_unit else ""


def unit_in_name(name: str) -> str:
    """Return the unit in a column's name, as in `Cholesterol (mg/dL)`, or "" if it has none.

    The "(s)" of a plural, as in `Day(s) in hospital`, is not the unit seconds.
    """
    for match in re.finditer(r"([^\W\d_]*)[\[(](.*?)[\])]", name):
        word, bracketed = match.groups()
        if bracketed == "s" and _takes_plural_s(word):
            continue
        if unit := stated_unit(bracketed):
            return unit

    # A plural may itself be the unit.
    for word in re.findall(r"([^\W\d_]+)\(s\)", name):
        plural = f"{word.casefold()}s"
        if plural in _PLURAL_UNITS:
            return plural
    return ""


def molar_mass(description: str) -> float | None:
    """Return the g/mol of the substance in a column's name or label, or None if it names none, or several."""
    # 25-hydroxy vitamin D is the usual measure of vitamin D, but 1,25-dihydroxy vitamin D is another molecule.
    text = re.sub(r"1[,_]25[ _-]?", "dihydroxy ", description.casefold())
    text = re.sub(r"(?<![\d,])25[ _-]?hydroxy[ _-]?", "25 oh ", text)

    if _look_up_by_words({_DERIVED: 1}, text):
        return None
    return _look_up_by_words(SUBSTANCES, text)


def alternative_units(unit: str, description: str = "") -> Iterator[tuple[str, Conversion]]:
    """Yield other units in which the same quantity is often measured, each with its conversion to `unit`."""
    for alternative in _COMMON_UNITS:
        conversion = find_conversion(alternative, unit, description)
        if conversion and not conversion.is_identity:
            yield alternative, conversion


def _takes_plural_s(word: str) -> bool:
    """Return whether "(s)" right after this word makes a plural. After `Time` or `aPTT`, it means seconds."""
    if f"{word.casefold()}s" in _PLURAL_UNITS:
        return True
    is_abbreviation = len(word) < 3 or word[-1].isupper()
    return not is_abbreviation and not _MEASURED_IN_SECONDS.search(word.casefold())


def _substance_conversion(before: _Unit, after: _Unit, description: str, header: str) -> Conversion | None:
    """Return the conversion between mass, amount and charge of a substance, such as from mg/dL to mmol/L.

    `description` names the study's substance, and `header` may name the table's. Returns None if the substance is
    unknown, or if the two differ and are not urea and its nitrogen.
    """
    numerator_before, _, denominator_before = before.dimension.partition("/")
    numerator_after, _, denominator_after = after.dimension.partition("/")
    if denominator_before != denominator_after or denominator_before == "amount":
        return None  # in a ratio such as mg/mmol, the denominator may be another substance than the name's

    grams_per_mole = molar_mass(description)
    header_grams_per_mole = molar_mass(header)
    if grams_per_mole and header_grams_per_mole and grams_per_mole != header_grams_per_mole:
        if {grams_per_mole, header_grams_per_mole} != {UREA, UREA_NITROGEN}:
            return None
        # Both have the same number of moles, so the side that is given as a mass decides.
        if numerator_before == "mass":
            grams_per_mole = header_grams_per_mole

    per_mole = {"amount": 1.0, "mass": grams_per_mole, "charge": _look_up_by_words(_CHARGES, description)}
    per_mole_before = per_mole.get(numerator_before)
    per_mole_after = per_mole.get(numerator_after)
    if not per_mole_before or not per_mole_after:
        return None

    times = before.factor / after.factor * per_mole_after / per_mole_before
    uses_mass = "mass" in (numerator_before, numerator_after)
    return Conversion(times, molar_mass=grams_per_mole if uses_mass else None)


def _look_up_by_words(numbers: Mapping[str, float], description: str) -> float | None:
    """Return the number whose pattern matches whole words of a description, or None unless exactly one does."""
    text = re.sub(r"[_\s.-]+", " ", description.casefold())
    matches = set[float]()
    for pattern, number in numbers.items():
        if re.search(rf"(?<![^\W\d])({pattern})(?![^\W\d])", text):  # no letter before or after it
            matches.add(number)
    return matches.pop() if len(matches) == 1 else None


def _standard_spelling(unit: str) -> str:
    """Return a unit as this module's tables spell it, for example `10^9/L` for `10⁹/L` and `lb` for `Pounds`."""
    text = unit.strip().replace("º", "°")
    text = re.sub("(?<=10)(?=[³⁶⁹¹])", "^", text)  # before NFKC turns superscripts into digits
    text = unicodedata.normalize("NFKC", text)
    text = text.replace("μ", "µ").replace("mcg", "µg").replace("° ", "°")
    return _SYNONYMS.get(text, _SYNONYMS.get(text.casefold(), text))


def _parse_unit(text: str) -> _Unit | None:
    """Parse a unit such as `kg`, `mg/dL` or `/min`. Returns None if it is unknown."""
    numerator_text, slash, denominator_text = _standard_spelling(text).partition("/")
    if not slash:
        return _parse_simple_unit(numerator_text)

    numerator = _parse_simple_unit(numerator_text or "1")
    if numerator is None:
        return None
    denominator = _parse_simple_unit(denominator_text)
    if denominator is None:
        return None
    return _Unit(f"{numerator.dimension}/{denominator.dimension}", numerator.factor / denominator.factor)


def _parse_simple_unit(text: str) -> _Unit | None:
    """Parse a unit without a slash: a listed one, a power of ten, or a base unit with a metric prefix."""
    text = _standard_spelling(text)
    if text in _UNPREFIXED:
        return _Unit(*_UNPREFIXED[text])
    if power := re.fullmatch(r"[x×*]? ?10(?:\^|\*\*?|[eE])(\d\d?)", text):
        return _Unit("share", 10.0 ** int(power[1]))
    for base, dimension in _BASES.items():
        prefix = text[: -len(base)]
        if text.casefold().endswith(base.casefold()) and prefix in _PREFIXES:
            return _Unit(dimension, _PREFIXES[prefix])
    return None
