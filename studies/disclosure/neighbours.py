"""The earlier question that an exact answer is too near, so that its warning can name it.

Only the sites know which question a remembered row set belongs to, and the server only receives sums. But all sites of
a study have answered the same questions. So if each sends the same number or text, the mean is that number or text.

First, the sites send a *tag* for each slot of `differences.compare`, which is the end of the set's label. The server
returns the tag of a set that is near. Then the sites send the question for which they have remembered that set.
"""

import torch
from torch import Tensor

from .differences import SLOTS, assign_slots
from .memory import Memory

TAGS = 2**32  # labels are sums over sites, and so too large to be sent again
QUESTION_BYTES = 400  # a longer question is cut


def tags_by_slot(memory: Memory) -> Tensor:
    """Return the (SLOTS,) tag of the set in each slot, or 0 if no question is known for it."""
    tags = torch.zeros(SLOTS, dtype=torch.float64)
    with_question = memory.questions()
    for slot, label in assign_slots(memory.labels()).items():
        if label in with_question:
            tags[slot] = label % TAGS
    return tags


def choose_tag(tag_sums: Tensor, near_slots: Tensor, site_count: int) -> int:
    """Return the tag of one of the near slots on which the sites agree, or 0 if there is none."""
    candidates = near_slots & (tag_sums > 0) & (tag_sums % site_count == 0)
    return int(tag_sums[candidates][0]) // site_count if candidates.any() else 0


def question_with_tag(memory: Memory, tag: int) -> str:
    """Return the question for which a site has remembered the set with this tag, or an empty text."""
    questions = (question for label, question in memory.questions().items() if label % TAGS == tag)
    return next(questions, "")


def encode_question(question: str) -> Tensor:
    """Return a question as (QUESTION_BYTES,) numbers."""
    if len(question.encode()) > QUESTION_BYTES:
        ellipsis = "…"
        start = question.encode()[: QUESTION_BYTES - len(ellipsis.encode())]
        question = start.decode(errors="ignore") + ellipsis
    return torch.tensor([*question.encode().ljust(QUESTION_BYTES, b"\0")])


def decode_question(byte_sums: Tensor, site_count: int) -> str:
    """Return the question that all sites have sent, or an empty text if they have sent different ones."""
    mean = byte_sums / site_count
    if not mean.equal(mean.round().clamp(0, 255)):
        return ""
    return bytes(mean.long().tolist()).rstrip(b"\0").decode(errors="replace")
