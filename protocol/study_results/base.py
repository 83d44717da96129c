"""What all results have: their rows, sites and labels."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Self

from pydantic import BaseModel, ConfigDict, Field

from ..studies import MIN_PEOPLE, SiteStatus
from .texts import NOTES, Note


class Values(BaseModel):
    model_config = ConfigDict(frozen=True)


class Exclusion(Values):
    """A step of a flow chart.

    Attributes:
        condition: What the rows had to meet.
        rows: The number of rows that met the earlier conditions, but not this one; None if it is hidden.
    """

    condition: str
    rows: int | None


class Result(Values):
    """What all results have.

    Attributes:
        kind: `statistics`, `table` (with groups or a filter), `survival`, `regression`, `curves`, `trees` or `network`.
        study: SHA-256 of the study's dictionary.
        sites: The number of sites that contributed.
        site_names: The sites that took part, including any without usable rows. A saved file doesn't have them.
        rows: The number of rows that were used.
        where: The condition for rows; empty for all.
        screened: The number of rows before the condition; None without one, or if it is hidden.
        exclusions: The rows that each part of the condition excluded.
        incomplete: The number of rows that met the condition, but were not used; None if it is hidden.
        derived: The categories of each variable that was computed from columns, as in `dictionary`.
        min_people: The fewest people behind any of its numbers: the largest limit of its sites.
        padded: Whether sites left out a few more people, to keep the result apart from others.
        near: Whether it differs from another result by fewer people than `min_people`.
        waiting: Whether sites have changed rows that wait for a new release.
        to_check: The result's columns that are yellow at a site, with these sites.
        unfit: The columns that were left out because they are red at a site, with these sites.
        dictionary: The part of the dictionary that the run used, as JSON has study.toml.
    """

    kind: str
    study: str = ""
    sites: int
    site_names: list[str] = []
    rows: int
    where: str = ""
    screened: int | None = None
    exclusions: list[Exclusion] = []
    incomplete: int | None = None
    derived: dict[str, dict[str, Any]] = {}
    min_people: int = MIN_PEOPLE
    padded: bool = False
    near: bool = False
    waiting: bool = False
    to_check: dict[str, list[str]] = {}
    unfit: dict[str, list[str]] = {}
    dictionary: dict[str, Any] = Field(exclude=True, repr=False)

    def to_dict(self) -> dict[str, Any]:
        """Return the result as `--json` prints it."""
        return self.model_dump(mode="json", exclude_unset=True)

    @property
    def notes(self) -> list[str]:
        """Sentences that say what was computed from which rows, and what to check."""
        return [NOTES[key].format(**values) for key, values in self.note_values()]

    def note_values(self) -> Iterator[Note]:
        if self.site_names:
            yield "site_names", {"sites": ", ".join(self.site_names)}
        if self.where:
            counts = (f"{one.condition}: {'hidden' if one.rows is None else one.rows}" for one in self.exclusions)
            yield "where", {"where": self.where, "counts": "; ".join(counts)}
        yield from ((key, {"limit": self.min_people}) for key in ("padded", "near", "waiting") if getattr(self, key))
        for key, columns in (("unfit", self.unfit), ("to_check", self.to_check)):
            if columns:
                yield key, {"columns": ", ".join(f"{name} ({', '.join(sites)})" for name, sites in columns.items())}

    def with_checks(self, sites: Sequence[SiteStatus], names: Sequence[str] = ()) -> Self:
        """The result with the yellow and red columns of its sites. names: of all that took part, even if they left."""
        checks: dict[str, dict[str, list[str]]] = {}
        used = self.dictionary["columns"]
        for site in sites:
            unfit = [name for name in site.red if name not in used and self.kind not in ("regression", "survival")]
            for key, columns in (("to_check", [name for name in site.yellow if name in used]), ("unfit", unfit)):
                for name in columns:
                    checks.setdefault(key, {}).setdefault(name, []).append(site.site)
        return self.model_copy(update={**checks, "site_names": [*names]})

    def label(self, column: str, category: str = "") -> str:
        """The label of a column or of one of its categories; without one, its name or code. No two are equal."""
        about = self._about(column)
        if not category:
            return about.get("label") or column
        labels = [about.get("labels", {}).get(code) or code for code in about.get("categories", ())]
        label = about.get("labels", {}).get(category) or category
        return f"{label} ({category})" if labels.count(label) > 1 else label

    def heading(self, column: str) -> str:
        """A column's label with its unit."""
        return ", ".join(filter(None, (self.label(column), self._about(column).get("unit"))))

    def _about(self, column: str) -> dict[str, Any]:
        return self.dictionary["columns"].get(column) or self.derived.get(column, {})

    def _equals(self, column: str, category: str) -> str:
        return f"{self.label(column)} = {self.label(column, category)}"


class Model(Result):
    """What regressions and risk models have.

    Attributes:
        outcome: The column that is modelled.
        event: The outcome's category whose odds, hazard or risk is modelled; None if the outcome is a number.
        event_label: The label of that category.
        events: The number of rows with the event.
        people: The number of people in the rows. A row without a `person` counts as one.
        empty_sites: The number of sites without a usable row; `sites` doesn't include them.
    """

    outcome: str
    event: str | None = None
    event_label: str | None = None
    events: int | None = None
    people: int | None = None
    empty_sites: int = 0

    @property
    def target(self) -> str:
        """What is modelled, for example "died = Yes"."""
        return self._equals(self.outcome, self.event) if self.event else self.heading(self.outcome)

    def _basis(self) -> Iterator[Note]:
        yield "rows", {"rows": self.rows, "sites": self.sites}
        if self.event:
            yield "event", {"event": self.target, "events": self.events}
        if self.empty_sites:
            yield "empty_sites", {"empty": self.empty_sites, "asked": self.sites + self.empty_sites}
