"""Views of the model registry: names that point to versions, and the origin of a version.

A model has the name of its runs' recipe: all runs with one name create versions of one model. An alias such as
`production` points to one version.
"""

import re
from collections import Counter
from datetime import datetime
from typing import Annotated, Literal

from pydantic import AfterValidator, ConfigDict, Field, WithJsonSchema

from ..metrics import VALIDATION
from ..recipes.base import Name
from ..site_code import digest_of
from .base import View
from .runs import MetricPoint, PrivacyView, RunView, VersionView

Action = Literal["promoted", "rolled_back", "removed"]

ALIAS = r"^[a-z][a-z0-9_.-]{0,63}$"
ALIAS_RULE = "an alias has up to 64 lowercase letters, digits, dots, dashes and underscores, and starts with a letter"


def _check_alias(name: str) -> str:
    if not re.fullmatch(ALIAS, name):  # a letter first, because NAME@37 is a version
        raise ValueError(ALIAS_RULE)
    return name


Alias = Annotated[str, AfterValidator(_check_alias), WithJsonSchema({"type": "string", "pattern": ALIAS})]


class VersionRef(View):
    """A version by its run and number."""

    run: str
    n: int

    def __str__(self) -> str:
        return f"{self.run}@{self.n}"


class AliasView(View):
    """One change of an alias.

    Attributes:
        n: The number of the change, from 1.
        version: The alias's new target; for a removal, its last target.
        before: The previous target, to which a rollback returns; None if there is none. A rollback undoes a promotion,
            so its `before` is that of the promotion that it returned to.
        by: Who made the change.
    """

    model: str
    alias: str
    n: int
    action: Action
    version: VersionRef
    sha256: str
    before: VersionRef | None
    at: datetime
    by: str


class BestVersion(VersionRef):
    """The version with the best value of a metric.

    Attributes:
        not_compared: The number of the model's runs that could not compete, because other sites measured them.
    """

    metric: str
    value: float
    sites: tuple[str, ...] = ()
    examples: float = 0
    not_compared: int = 0

    @property
    def is_validated(self) -> bool:
        """Whether validation data chose it, so that its test metrics are unbiased."""
        return self.metric.startswith(VALIDATION)


class ModelView(View):
    """A model: everything that the runs with one name have created.

    Attributes:
        runs: The number of these runs.
        newest: The newest finished run, or else the newest one.
        best: The best version.
    """

    name: str
    runs: int
    newest: RunView
    best: BestVersion | None = None


class Retention(View):
    """A rule that deletes model files. The first, the three newest, the best and all aliased versions of a run stay."""

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False)
    model: Name | None = Field(default=None, description="a name of runs; none: all models without their own rule")
    every: int = Field(default=10, ge=0, le=1_000_000, description="also keep multiples of this number; 0: none")
    days: float = Field(default=30, ge=0, le=36_500, description="also keep versions that are younger than this")


class LineageView(View):
    """The origin of a version.

    Attributes:
        run: If it finished and then got more rounds, its earlier versions keep the recipe and the state of that time.
        aliases: The names that point to it.
        contributors: The number of clients that are in it, through any round of its run.
        code: The SHA-256 of the task that made the run's first model; empty if it is unknown.
        offer_requirements: Those of the run's offered code; None if it offered none.
        offer_files: The names of that offer's files.
        recipe: The SHA-256 of the run's recipe.
        manifest: The SHA-256 of the round's manifest; empty if there is none.
        origin: The version of another run from which its run started.
        creator: The client that created the run's first model; empty if that was uploaded.
        metrics: What clients measured on this version.
        privacy: What the run had spent when this version was created; None if no epsilon is accounted for.
    """

    version: VersionView
    run: RunView
    aliases: tuple[str, ...] = ()
    contributors: int
    code: str = ""
    recipe: str
    manifest: str = ""
    origin: VersionRef | None = None
    creator: str = ""
    metrics: tuple[MetricPoint, ...] = ()
    privacy: PrivacyView | None = None
    offer_requirements: tuple[str, ...] | None = None
    offer_files: tuple[str, ...] = ()

    @property
    def file_name(self) -> str:
        """That of a download from the dashboard."""
        return f"{self.version.run}-v{self.version.n}.safetensors"

    @property
    def site_code(self) -> str:
        """The code with which most sites trained this version, as "SHA256:Class"; empty if it is unknown."""
        changed = self.run.changed_code(self.version.n)
        counts = Counter(changed.get(site, self.run.code) for site in sorted(self.version.who))
        return max(counts, key=counts.__getitem__, default=self.run.code)

    @property
    def other_site_code(self) -> dict[str, str]:
        """The sites that trained this version with other code than `site_code`, each with its own."""
        changed = self.run.changed_code(self.version.n)
        codes = {site: changed.get(site, self.run.code) for site in sorted(self.version.who)}
        usual_code = self.site_code
        return {site: code for site, code in codes.items() if code != usual_code}

    @property
    def code_sha256(self) -> str:
        """The hash of the code that trained this version. Without reports of sites, that of the first model's task."""
        return digest_of(self.site_code) or self.code

    @property
    def comes_from_code(self) -> bool:
        """Whether the run's code has built its first model, and no user has given the weights."""
        return bool(self.creator) or self.run.model_is_from_code or self.run.model_is_random

    @property
    def sites(self) -> tuple[str, ...]:
        """The sites that measured the version; empty if they are unknown."""
        return next((point.sites for point in self.metrics if point.name == self.run.metric), ())
