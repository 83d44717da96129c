"""Task code that a run offers to sites, and their answers. Nothing here runs or parses that code.

A run offers code by naming an offer's hash as its recipe's `task_sha256`. An agent with an open task lists the offers,
downloads new ones, and answers whenever the coordinator's copy of its answer is out of date.
"""

import codecs
import io
import re
import tokenize
from functools import cached_property
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, Field, model_validator

from .encoding import canonical_json, sha256_hex
from .messages import Message, Ref
from .reasons import Reason, Why
from .recipes.base import Name

ROUTE = "/v1/offers"
OPEN = "open"  # what an agent reports as the code of a task that runs offers
MAX_FILES = 200
MAX_BYTES = 1_000_000  # of an offer as JSON, which fits into one message
MAX_LISTED = 20  # offers in one list
MAX_REVIEWS = 50  # of one offer in that list
ROOT_MARKER = ".project-root"  # by which the package rootutils finds a project. Other hidden files may have secrets.
_FILE = re.compile(rf"(\w[\w.-]*/){{0,10}}\w[\w.-]*|{re.escape(ROOT_MARKER)}", re.ASCII)
_NOT_TEXT = (".pth", ".pyc", ".so")  # Python would load these in other ways than as the source that a reviewer reads
_REVIEW_CONTEXT = b"murmur-code-review-1\n"

Sha256 = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
Level = Literal["green", "yellow", "red"]
Subject = Annotated[str, Field(pattern=r"^[A-Za-z ]{1,20}$")]
# "checking", "ready" and "unfit" follow an acceptance. "unconfined": the site's sandbox does not work.
AnswerState = Literal["waiting", "denied", "checking", "ready", "unfit", "unconfined"]
ACCEPTED_STATES = ("checking", "ready", "unfit")
# The lines of a check that are about the site's machine and settings, and not about the code.
SITE_SUBJECTS = frozenset({"data source", "launcher", "machine", "plan", "sandbox", "workdir"})


def _check_requirement(text: str) -> str:
    from packaging.requirements import InvalidRequirement, Requirement

    try:
        names_package = Requirement(text).url is None
    except InvalidRequirement:
        names_package = False
    if not names_package:
        raise ValueError(f"{text!r} is not a requirement such as monai or monai>=1.4")
    return text


Requirement = Annotated[str, Field(pattern=r"^[ -~]{1,200}$"), AfterValidator(_check_requirement)]


class Offer(Message):
    """The source files of a task, and other text files that its author has included. Its hash covers all fields.

    Attributes:
        task: The name of the open task at the sites.
        reference: The task's class, as in "task.py:Heart" or "src/train.py:__main__".
        files: The text of each file, by its path below the project's folder.
        requirements: The packages that a site must have installed.
    """

    task: Name
    reference: str = Field(
        pattern=r"^([A-Za-z0-9_.-]{1,100}/){0,10}[A-Za-z0-9_-]{1,100}\.py:[A-Za-z_][A-Za-z0-9_.]{0,99}$"
    )
    files: dict[str, str]
    requirements: tuple[Requirement, ...] = Field(default=(), max_length=100)

    @model_validator(mode="after")
    def _check_files(self) -> Self:
        if len(self.files) > MAX_FILES or len(self._canonical) > MAX_BYTES:
            raise ValueError(f"an offer has at most {MAX_FILES} files and 1 MB: sites must install larger packages")
        if self.reference.partition(":")[0] not in self.files:
            raise ValueError("the task's own file is missing")
        for name, text in self.files.items():
            _check_file(name, text)
            if any(other.startswith(f"{name}/") for other in self.files):
                raise ValueError(f"{name} is both a file and a folder")
        return self

    @cached_property
    def sha256(self) -> str:
        return sha256_hex(self._canonical)

    @property
    def code(self) -> str:
        """The offer's name among other code, as "SHA256:Class"."""
        return f"{self.sha256}:{self.reference.partition(':')[2]}"

    @property
    def _canonical(self) -> bytes:
        return canonical_json(self.model_dump())


def _check_file(name: str, text: str) -> None:
    """Raise ValueError unless the name stays in its folder, and Python reads the text as a reviewer does."""
    if len(name) > 200 or not _FILE.fullmatch(name):
        raise ValueError(f"{name[:200]!r} can't be offered: use letters, digits and _ in the names of files")
    if name.endswith(_NOT_TEXT):
        raise ValueError(f"{name} can't be offered: an offer has only source code and other text")
    try:
        encoding, _ = tokenize.detect_encoding(io.BytesIO(text.encode()).readline)
        encoding = codecs.lookup(encoding).name
    except SyntaxError, UnicodeError:
        encoding = ""
    if encoding != "utf-8" or "\r" in text or "\0" in text:
        raise ValueError(f"{name} can't be offered: save it as UTF-8, and remove a line that names another coding")


def review_bytes(sha256: str) -> bytes:
    """Return what a site signs when its staff have accepted the offer with this hash."""
    return _REVIEW_CONTEXT + sha256.encode()


class OfferAnswer(Message):
    """What a site says about an offer.

    Attributes:
        denied_at: When its staff denied it, by the site's clock. A restored site learns the denial from this.
        signature: Of `review_bytes`, in base64, if the site's own staff have accepted it.
        reviewer: The site whose signature was trusted instead.
        missing: The offer's requirements that the site does not meet.
        checks: The level of each line of its check, by subject.
    """

    state: AnswerState = "waiting"
    denied_at: str = Field(default="", max_length=40)
    signature: str = Field(default="", max_length=100)
    reviewer: Name | None = None
    missing: tuple[Requirement, ...] = Field(default=(), max_length=100)
    checks: dict[Subject, Level] = Field(default={}, max_length=30)

    @property
    def why(self) -> Reason | None:
        """Why the site can't run the offer now; None if it can."""
        if self.state == "ready":
            return None
        if self.state == "unfit" and self.missing:
            return Why.PACKAGES_MISSING(problems=", ".join(self.missing))
        if self.state == "unfit":
            failed = [subject for subject, level in self.checks.items() if level == "red"]
            if site_faults := SITE_SUBJECTS.intersection(failed):
                return Why.SITE_CANNOT_CHECK(problems=", ".join(sorted(site_faults)))
            return Why.CODE_UNFIT(problems=", ".join(failed))
        without_values = {
            "waiting": Why.AWAITS_CODE,
            "denied": Why.CODE_DENIED,
            "checking": Why.CHECKING_CODE,
            "unconfined": Why.CANNOT_CONFINE,
        }
        return without_values[self.state]()


class Review(Message):
    """A site's signed acceptance of an offer. Key and signature are in base64."""

    site: Name
    public_key: str = Field(max_length=64)
    signature: str = Field(max_length=100)


class ListedOffer(Message):
    """An offer as a site sees it in the list. Only the hash can be verified; the rest is the coordinator's word.

    Attributes:
        run: An open run that offers it to this site, if there is one. `purpose` and `recipe` are that run's.
        answer: The site's answer as the coordinator has it.
    """

    sha256: Sha256
    author: str = Field(max_length=64)
    run: Ref | None = None
    purpose: str = Field(default="", max_length=2000)
    recipe: dict[str, Any] = Field(default={})
    answer: OfferAnswer = OfferAnswer()
    reviews: tuple[Review, ...] = Field(default=(), max_length=MAX_REVIEWS)


class OfferList(Message):
    """The offers of open runs, and the newest others that the site has answered."""

    offers: tuple[ListedOffer, ...] = Field(default=(), max_length=MAX_LISTED)
