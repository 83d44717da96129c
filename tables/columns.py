"""What a column means: its type, unit and codes, and where a site's own table has it."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, model_validator

Kind = Literal["number", "whole", "category", "yes/no", "date", "text"]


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
    missing: tuple[Code, ...] = Field(default=(), description="Codes that mean `not known`, for example -9")
    label: str = Field(default="", description="Name in results")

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
        return self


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
