"""The text of an error that a site's staff have read and chosen to send."""

from datetime import datetime

from pydantic import Field

from .messages import Message
from .views.base import View

MAX_CHARACTERS = 8000
SEE_SITE = "the site's staff can send the error from their page"

# Usual causes that the admin can mend. An agent names them also for offered code, whose own texts it never sends.
MODEL_DOES_NOT_FIT = "the run's model does not fit the task's: start from a model that this code has built"
OTHER_FROZEN_BASE = "the run's model has another frozen base than this site's"
NEEDS_HUB_FILES = "the task needs files from the Hugging Face Hub, and training downloads nothing"
NOT_FROM_SUMS = (
    "sums can't give the value of murmur.shared: compute it inside the call, as docs/shared-values.md shows, or add "
    "derived=True if it follows from other shared values. Otherwise start the run with a sample, as in "
    "`murmur run start train.py -- SAMPLE`"
)
ONLY_DISTINCT_NAMES = (
    "each name for murmur.shared occurs only once, so it might be one person's: instead of the distinct names, give it "
    "the label of every row, as in murmur.shared(sorted(set(labels_of_all_rows)))"
)
UNKNOWN_NAMES = (
    "a target is out of range, and the site has a class that the shared values lack: if that is new, start or clone "
    "the run with --renew-shared. If it is rare, write the full list into the code"
)
UNKNOWN_CLASS = "a target is not the number of a class; the test data may have a class that is newer than the model"
OTHER_TEST_EXAMPLES = (
    "the code, arguments or shared values of the two models give them different test examples, classes or targets: "
    "evaluate each without --against"
)
USUAL_CAUSES = (
    MODEL_DOES_NOT_FIT,
    OTHER_FROZEN_BASE,
    NEEDS_HUB_FILES,
    NOT_FROM_SUMS,
    ONLY_DISTINCT_NAMES,
    UNKNOWN_NAMES,
    UNKNOWN_CLASS,
    OTHER_TEST_EXAMPLES,
)


class ErrorText(Message):
    """The text of one assignment's error, which may quote the site's data."""

    text: str = Field(min_length=1, max_length=MAX_CHARACTERS, pattern=r"^[^\x00]*$")  # PostgreSQL can't store NUL


class SiteError(View):
    """Such a text on a run's page."""

    client: str
    round: int
    text: str
    sent_at: datetime
