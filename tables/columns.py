"""What a column means: its type, unit and codes, and where a site's own table has it."""

import re
from datetime import date
from typing import Annotated, Any, Literal

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    SerializerFunctionWrapHandler,
    field_validator,
    model_serializer,
    model_validator,
)

from .dates import is_date_range

Kind = Literal["number", "whole", "category", "yes/no", "date", "text"]
YES_NO = {"0": "no", "1": "yes", "n": "no", "y": "yes", "false": "no", "true": "yes", "nein": "no", "ja": "yes",
          "non": "no", "oui": "yes", "sí": "yes", "si": "yes", "unchecked": "no", "checked": "yes", "no": "no",
          "yes": "yes"}  # fmt: skip
SEX_BY_WORD = {"f": "f", "w": "f", "female": "f", "weiblich": "f", "femme": "f", "mujer": "f", "m": "m", "male": "m",
               "männlich": "m", "homme": "m", "hombre": "m"}  # fmt: skip
_EVENTS = {"dead", "died", "death", "deceased", "event", "positive", "present", "ill", "sick", "case", "relapse"}
_NO_EVENTS = {"alive", "living", "survived", "censored", "negative", "absent", "healthy", "well", "control", "none"}
_NEGATION = re.compile(r"(no|none|never)($| )")  # as in "no pain" and "none or mild"
_NOT_KNOWN = re.compile(
    r"missing( (data|values?))?|unknown|n/a|refused|declined|(do|does)(n['’]?t| not) know|no (answer|response|data)|"
    r"not (known|stated|reported|recorded|available|applicable|asked|answered|done|measured|assessed)|"
    r"prefer not to (say|answer)|unbekannt|keine angabe|inconnu|desconocido"
)


def means_not_known(label: str) -> bool:
    """Return whether a label such as "Not stated" or "Unknown / Not Reported" stands for a missing value."""
    parts = re.split(r" / | or |,", label.casefold())
    return all(_NOT_KNOWN.fullmatch(part.strip(" ()[].")) for part in parts)


def _code_as_text(value: Any) -> Any:
    """Turn a number or a date into text, because codes are compared as text, whether a file writes 1 or "1"."""
    return str(value) if isinstance(value, int | float | date) and not isinstance(value, bool) else value


Code = Annotated[str, BeforeValidator(_code_as_text)]


# A category that states its rank, such as 2, 20-50, T1a, or Stage IIb.
_GRADE = re.compile(
    r"(?P<word>[^\W\d]*?[ _]?)"
    r"((?P<side>[<>≤≥]?)[=(\[ ]*(?P<number>-?\d+(\.\d+)?)(?P<rest>.*)|(I{1,3}|IV|VI{0,3})[A-Ca-c]?)"
)
SIDES = {"<": -1, "≤": -1, ">": 1, "≥": 1}  # of a class such as <20, beside one that begins at 20


class Column(BaseModel):
    """A column of a study: what its values mean, the same at every site."""

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)

    type: Kind = Field(default="number", description="`category` if there are categories")
    unit: str = Field(default="", description="Unit of a number, for example mmol/L")
    range: tuple[float, float] | None = Field(default=None, description="Smallest and largest possible value")
    date_range: tuple[Code, Code] | None = Field(default=None, description="The `range` of a date, as YYYY-MM-DD")
    usual: tuple[float, float] | None = Field(default=None, description="Range in which a site's median is expected")
    categories: tuple[Code, ...] = Field(default=(), description="All values; the first is the reference")
    labels: dict[str, str] = Field(default={}, description="Names of the categories in results")
    codes: dict[str, Code] = Field(default={}, description="The category for each further code that tables may have")
    missing: tuple[Code, ...] = Field(default=(), description="Codes that mean `not known`, for example -9")
    label: str = Field(default="", description="Name in results")
    event: Code = Field(default="", description="Which of two categories is the event, if the column is an outcome")
    ordered: bool = Field(
        default=False, description="Whether the categories' order is meant, although it is alphabetical"
    )

    @model_validator(mode="before")
    @classmethod
    def _fill_implied_keys(cls, keys: Any) -> Any:
        """Fill in the type of a column that has categories, and the categories of a yes/no column."""
        if isinstance(keys, dict) and "type" not in keys and keys.get("categories"):
            return {**keys, "type": "category"}
        if isinstance(keys, dict) and keys.get("type") == "yes/no":
            return {"categories": ("no", "yes"), **keys}
        return keys

    @model_validator(mode="before")
    @classmethod
    def _read_date_range(cls, keys: Any) -> Any:
        """Move a date's `range` to its own attribute. Files have one key, but analyses scale only numbers by it."""
        if isinstance(keys, dict) and keys.get("type") == "date" and keys.get("range"):
            return {**keys, "range": None, "date_range": keys["range"]}
        return keys

    @model_serializer(mode="wrap")
    def _write_date_range(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        keys = serialize(self)
        if date_range := keys.pop("date_range", None):
            keys["range"] = date_range
        return keys

    @model_validator(mode="after")
    def _check(self) -> Column:
        """Refuse keys that contradict the column's type or each other."""
        is_categorical = self.type in ("category", "yes/no")
        if is_categorical and len(self.categories) < 2:
            raise ValueError("a category needs two or more categories")
        if len({category.casefold() for category in self.categories}) < len(self.categories):
            raise ValueError("two categories differ only in case")
        if not is_categorical and self.categories:
            raise ValueError(f"a {self.type} has no categories")

        if self.type not in ("number", "whole") and (self.unit or self.range or self.usual):
            raise ValueError("only numbers have a unit or usual values, and only numbers and dates a range")
        if self.date_range and (self.type != "date" or not is_date_range(*self.date_range)):
            raise ValueError('the range of a date is its first and last day, as in ["2015-01-01", "2024-12-31"]')
        for key, bounds in (("range", self.range), ("usual", self.usual)):
            if bounds and not bounds[0] < bounds[1]:
                raise ValueError(f"{key} is [{bounds[0]:g}, {bounds[1]:g}]: put the smaller number first")

        for meaning in self.codes.values():
            if meaning not in self.categories:
                raise ValueError(f"codes names {meaning!r}, which is not a category")
        if self.event and (len(self.categories) != 2 or self.event not in self.categories):
            raise ValueError(f"event is {self.event!r}: it must be one of exactly two categories")
        return self


def has_given_order(column: Column) -> bool:
    """Return whether a person or numeric codes have ordered the categories, and not just the alphabet."""
    categories = [*column.categories]
    if column.ordered or categories not in (sorted(categories), sorted(categories, key=str.casefold)):
        return True

    grades = [match for category in categories if (match := _GRADE.fullmatch(category))]
    if len(grades) < len(categories) or len({grade["word"] for grade in grades}) > 1:
        return False
    ranks = [_rank_of(grade) for grade in grades if grade["number"]]
    return not ranks or (len(ranks) == len(grades) and ranks == sorted({*ranks}))


def _rank_of(grade: re.Match[str]) -> tuple[float, int, str]:
    subgrade = grade["rest"] if len(grade["rest"]) == 1 else ""
    return float(grade["number"]), SIDES.get(grade["side"], 0), subgrade


def event_of(column: Column) -> str | None:
    """Return the category that counts as the event, or None if that is in doubt or there are not two categories.

    The `event` key decides. Without it, yes beats no and 1 beats 0, in any order, and labels beat codes. Words such as
    alive and dead decide only if the event is listed second and the codes don't contradict them.
    """
    if column.event:
        return column.event
    if len(column.categories) != 2:
        return None

    codes = [code.casefold() for code in column.categories]
    labels = [(column.labels.get(code) or code).strip().casefold() for code in column.categories]
    labels = [re.sub(r"^\d+[\W_]+(?=[^\W\d])", "", label) for label in labels]  # without the digit of 1_yes or 0 = No

    for words in (labels, codes):
        answers = [YES_NO.get(word) for word in words]
        if answers in (["no", "yes"], ["yes", "no"]):
            yes_index = answers.index("yes")
            no_index = answers.index("no")
            is_contradicted = labels[yes_index] in _NO_EVENTS or labels[no_index] in _EVENTS  # as in 1 = alive
            return None if is_contradicted else column.categories[yes_index]

    if labels[0] in _NO_EVENTS and labels[1] in _EVENTS:
        return column.categories[1]
    return None


def likely_events(column: Column) -> list[str]:
    """Return the categories that most likely count as the event, for an outcome about which `event_of` is in doubt.

    Words such as dead and alive decide. Otherwise, every category but the first is an event, as in R's `glm`.
    """
    words = {code: (column.labels.get(code) or code).strip().casefold() for code in column.categories}
    named_events = [code for code, word in words.items() if word in _EVENTS]
    possible_events = [code for code, word in words.items() if word not in _NO_EVENTS and not _NEGATION.match(word)]
    for events in (named_events, possible_events):
        if 0 < len(events) < len(words):
            return events
    return [*column.categories[1:]]


def contradicts_answer(label: str, answer: str, name: str) -> bool:
    """Return whether a file's label suggests the opposite of the answer, "yes" or "no", in the study's column `name`.

    Yes is expected to be the event, such as Dead, unless the name says otherwise, as `alive` does.
    """
    word = label.strip().casefold()
    if word == name.casefold():
        return answer == "no"
    if word not in _EVENTS | _NO_EVENTS:
        return False

    name_words = set(re.split(r"[\W_\d]+", name.casefold()))
    yes_is_event = bool(name_words & _EVENTS) or not name_words & _NO_EVENTS
    expected_answer = "yes" if (word in _EVENTS) == yes_is_event else "no"
    return answer != expected_answer


class Source(BaseModel):
    """Where a site's table has a column, and how its values are written there."""

    model_config = ConfigDict(extra="forbid", frozen=True, populate_by_name=True, allow_inf_nan=False)

    from_: str = Field(default="", alias="from", description="The column's name in the table, if it differs")
    unit: str = Field(default="", description="Unit in the table, if it differs")
    times: float = Field(default=1.0, description="Factor to the study's unit, for units that Murmur doesn't know")
    values: dict[str, Code] = Field(default={}, description="The study's value for each value in the table")
    missing: tuple[Code, ...] = Field(default=(), description="More codes that mean `not known`")
    decimal: Literal["", ",", "."] = Field(default="", description="Decimal mark, if it is ambiguous")
    date: str = Field(default="", description="Order of dates, for example DD/MM/YYYY")
    pick: Code = Field(default="", description="Of REDCap's repeated values: first, last, an event or an instance")
    empty_form: Literal["", "missing", "no"] = Field(default="", description="A REDCap checkbox of an empty form")
    guess: str = Field(default="", description="What `map` guessed; the column is yellow until a person confirms it")
    confirmed: bool = Field(default=False, description="A person has checked this, so names raise no warning")

    @field_validator("times")
    @classmethod
    def _keeps_values(cls, times: float) -> float:
        if not times:
            raise ValueError("a factor of 0 would make every value 0")
        return times
