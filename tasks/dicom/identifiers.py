"""Identifiers after a spreadsheet program or an anonymizer has changed them."""

import re
from collections import defaultdict
from collections.abc import Iterable

from ..reading.problems import Unusable
from ..reading.rows import names_nobody
from .series import Series
from .sheet import Row

EXCEL_DIGITS = 15  # Excel replaces further digits of a number by zeros

_PLACEHOLDER = re.compile(
    r"0*|x+|na|nan|none|null|id|noid|(patient)?(id)?|empty|blank|dummy|test|unknown|removed|redacted|deidentified"
    r"|anon(ym(ous|i[sz]ed|e)?)?(patient)?(id)?"
)
_ROUNDED = re.compile(r"\d([.,]\d+)?e\+\d+|\d{16,}\.0", re.IGNORECASE)
_AS_TEXT = "format the column as text, and enter the identifiers again"
_ADD_PERSON = "name each row's patient in a column 'person' of the spreadsheet"


class Identifiers:
    """The values of one tag in the export, for looking up the cells of a column.

    Attributes:
        restored: The value for each cell that had lost its leading zeros.
    """

    def __init__(self, values: Iterable[str], cells: Iterable[str]) -> None:
        self.restored: dict[str, str] = {}
        self._values = set(values)

        # A value that the column has in full is not what another cell means.
        self._values_by_number = defaultdict[str, set[str]](set)
        for value in self._values - set(cells):
            if value.isdecimal():
                self._values_by_number[_as_excel_number(value)].add(value)

    def look_up(self, cell: str) -> str:
        """Return the export's value that a cell means, or else the cell. Raises Unusable if it could mean another."""
        is_exact = cell in self._values
        if not is_exact and _ROUNDED.fullmatch(cell):
            raise Unusable("the spreadsheet has rounded an identifier, as in 1.23E+11", _AS_TEXT)

        number = cell if is_exact else cell.removesuffix(".0")  # pandas writes 123 as 123.0
        candidates = self._values_by_number.get(number, set[str]()) | ({number} & self._values)
        if any(value.lstrip("0") != number.lstrip("0") for value in candidates):
            raise Unusable(f"the spreadsheet may have kept only {EXCEL_DIGITS} digits of an identifier", _AS_TEXT)
        if len(candidates) > 1:
            raise Unusable("an identifier fits several that differ in leading zeros", "join by another column")

        value = next(iter(candidates), cell)
        if value != number and candidates:
            self.restored[cell] = value
        return value


class People:
    """Who the series of an export show."""

    def __init__(self, all_series: list[Series]) -> None:
        birth_dates = defaultdict[str, set[str]](set)
        sexes = defaultdict[str, set[str]](set)
        for series in all_series:
            patient_id = series.identifiers["PatientID"]
            birth_dates[patient_id] |= {series.first.birth_date} - {""}
            sexes[patient_id] |= {series.first.sex} & {"F", "M"}
        self._shared_ids = {name for name in sexes if len(birth_dates[name]) > 1 or len(sexes[name]) > 1}

    def person_of(self, series: Series, row: Row) -> str:
        """Return the spreadsheet's person, or else the PatientID. Raises Unusable if that is not one person."""
        if row.person is not None and names_nobody(row.person):
            raise Unusable("its row has no person", _ADD_PERSON)
        if row.person:
            return row.person

        patient_id = series.identifiers["PatientID"]
        if is_placeholder(patient_id):
            raise Unusable("the PatientID is missing or a placeholder", _ADD_PERSON)
        if patient_id in self._shared_ids:
            raise Unusable("one PatientID has several birth dates or sexes", _ADD_PERSON)
        return patient_id


def doubts_about_people(people: dict[Series, str]) -> list[str]:
    """Return notes on signs that the persons of the imported series merge or split patients."""
    names_by_person = defaultdict[str, set[str]](set)
    people_by_patient = defaultdict[tuple[str, ...], set[str]](set)
    people_by_study = defaultdict[str, set[str]](set)
    for series, person in people.items():
        if study := series.identifiers["StudyInstanceUID"]:
            people_by_study[study].add(person)
        name = series.first.patient_name.casefold()
        if not is_placeholder(name):
            names_by_person[person].add(name)
            if series.first.birth_date:
                people_by_patient[name, series.first.birth_date].add(person)
        if not is_placeholder(series.identifiers["PatientID"]):
            people_by_patient[(series.identifiers["PatientID"],)].add(person)

    doubts: list[str] = []
    studies = {series.identifiers["StudyInstanceUID"] for series in people}
    if len(set(people.values())) == 1 and len(studies) > 1:
        doubts.append(f"all {len(studies):,} studies count as one person")
    if merged := [person for person, names in names_by_person.items() if len(names) > 1]:
        doubts.append(f"people with several names in the files: {len(merged):,}, such as {merged[0]}")
    if split := [sorted(persons) for persons in people_by_patient.values() if len(persons) > 1]:
        example = " and ".join(split[0][:2])
        doubts.append(f"different people have the same PatientID, or name and birth date, such as {example}")
    if shared := [sorted(persons) for persons in people_by_study.values() if len(persons) > 1]:
        example = " and ".join(shared[0][:2])
        doubts.append(f"studies with several people: {len(shared):,}, such as {example}")
    return [f"{doubt}. If that is wrong, {_ADD_PERSON}" for doubt in doubts]


def is_placeholder(value: str) -> bool:
    """Return whether a value is empty, or a word that anonymizers write for everyone."""
    return bool(_PLACEHOLDER.fullmatch(re.sub(r"[\W_]", "", value.casefold())))


def _as_excel_number(digits: str) -> str:
    number = digits.lstrip("0")
    return number[:EXCEL_DIGITS].ljust(len(number), "0")
