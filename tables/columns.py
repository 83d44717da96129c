"""What a column means: its type, unit and codes, and where a site's own table has it."""

from __future__ import annotations

import re
from typing import Annotated, Any, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, model_validator

Kind = Literal["number", "whole", "category", "yes/no", "date", "text"]
YES_NO = {"0": "no", "1": "yes", "n": "no", "y": "yes", "false": "no", "true": "yes", "nein": "no", "ja": "yes",
          "non": "no", "oui": "yes", "sí": "yes", "si": "yes", "unchecked": "no", "checked": "yes", "no": "no",
          "yes": "yes"}  # fmt: skip
_EVENTS = {"dead", "died", "death", "deceased", "event", "positive", "present", "ill", "sick", "case", "relapse"}
_NO_EVENTS = {"alive", "living", "survived", "censored", "negative", "absent", "healthy", "well", "control", "none"}
_NOT_KNOWN = re.compile(
    r"missing( (data|values?))?|unknown|n/a|refused|declined|(don['’]?t|do not) know|no (answer|response|data)|"
    r"not (known|stated|reported|recorded|available|applicable|asked|answered|done|measured|assessed)|"
    r"prefer not to (say|answer)|unbekannt|keine angabe|inconnu|desconocido"
)


def means_not_known(label: str) -> bool:
    """Whether a label such as "Not stated" or "Unknown / Not Reported" stands for a missing value."""
    return all(_NOT_KNOWN.fullmatch(part.strip(" ()[].")) for part in re.split(r" / | or |,", label.casefold()))


def _code(value: Any) -> Any:
    """Codes are compared as text, whether a file writes 1 or "1"."""
    return str(value) if isinstance(value, int | float) and not isinstance(value, bool) else value


Code = Annotated[str, BeforeValidator(_code)]


class Column(BaseModel):
    """A column of a study: what its values mean, the same at every site."""

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)

    type: Kind = Field(default="number", description="`category` if there are categories")
    unit: str = Field(default="", description="Unit of a number, for example mmol/L")
    range: tuple[float, float] | None = Field(default=None, description="Smallest and largest possible value")
    usual: tuple[float, float] | None = Field(default=None, description="Range in which a site's median is expected")
    categories: tuple[Code, ...] = Field(default=(), description="All values; the first is the reference")
    labels: dict[str, str] = Field(default={}, description="Names of the categories in results")
    codes: dict[str, Code] = Field(default={}, description="The category for each further code that tables may have")
    missing: tuple[Code, ...] = Field(default=(), description="Codes that mean `not known`, for example -9")
    label: str = Field(default="", description="Name in results")
    event: Code = Field(default="", description="Which of two categories is the event, if the column is an outcome")

    @model_validator(mode="before")
    @classmethod
    def _infer(cls, given: Any) -> Any:
        if isinstance(given, dict) and "type" not in given and given.get("categories"):
            return {**given, "type": "category"}
        if isinstance(given, dict) and given.get("type") == "yes/no":
            return {"categories": ("no", "yes"), **given}
        return given

    @model_validator(mode="after")
    def _check(self) -> Column:
        if self.type in ("category", "yes/no") and len(self.categories) < 2:
            raise ValueError("a category needs two or more categories")
        if len({c.casefold() for c in self.categories}) < len(self.categories):
            raise ValueError("two categories differ only in case")
        if self.type not in ("category", "yes/no") and self.categories:
            raise ValueError(f"a {self.type} has no categories")
        if self.type not in ("number", "whole") and (self.unit or self.range or self.usual):
            raise ValueError("only numbers have a unit, a range or usual values")
        for name, pair in (("range", self.range), ("usual", self.usual)):
            if pair and not pair[0] < pair[1]:
                raise ValueError(f"{name} is [{pair[0]:g}, {pair[1]:g}]: put the smaller number first")
        if unknown := [meaning for meaning in self.codes.values() if meaning not in self.categories]:
            raise ValueError(f"codes names {unknown[0]!r}, which is not a category")
        if self.event and (len(self.categories) != 2 or self.event not in self.categories):
            raise ValueError(f"event is {self.event!r}: it must be one of exactly two categories")
        return self


def event_of(column: Column) -> str | None:
    """The category that counts as the event; None if that is in doubt, or if the column has not two categories.

    The `event` key decides. Without it, yes beats no and 1 beats 0, in any order, and labels beat codes. Words such as
    alive and dead decide only if the event is listed second and the codes don't contradict them.
    """
    if column.event or len(column.categories) != 2:
        return column.event or None
    first, second = column.categories
    names = [(column.labels.get(code) or code).strip().casefold() for code in column.categories]
    names = [re.sub(r"^\d+[\W_]+(?=[^\W\d])", "", name) for name in names]  # 1_yes, 0 = No
    for words in (names, [first.casefold(), second.casefold()]):
        answers = [YES_NO.get(word) for word in words]
        if answers in (["no", "yes"], ["yes", "no"]):
            yes = answers.index("yes")
            return None if names[yes] in _NO_EVENTS or names[1 - yes] in _EVENTS else column.categories[yes]
    return second if names[0] in _NO_EVENTS and names[1] in _EVENTS else None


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
