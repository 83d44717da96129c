"""The security claims have evidence. A link leads to a test's file, and its title is the test's name."""

import re
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
SECURITY = "\n".join(page.read_text() for page in DOCS.glob("reference/security*.md"))
EVIDENCE_FILE = DOCS / "contributing" / "evidence.md"
EVIDENCE = EVIDENCE_FILE.read_text()

LINK = re.compile(r"\[([^\]]+)\]\([^)]+\)")
TEST_LINK = re.compile(r'\[test\]\((\.\./\.\./tests/[\w/]+\.py) "(test_\w+)"\)')
TABLE = re.compile(r"^(\|.*\|)\n\|[-|]+\n((?:\|.*\n)+)", re.MULTILINE)
# The headers of the tables that only give an overview.
OVERVIEWS = (
    "| Party | Learns | Does not learn |",
    "| Data | Who can read it | How long it is kept |",
    "| Subject | Risk |",
    "| Limit | Answer |",
    "| The rows | If one to four have changed |",
)


def rows(page: str) -> list[str]:
    """The rows of a page's tables of claims."""
    return [row for header, body in TABLE.findall(page) if header not in OVERVIEWS for row in body.splitlines()]


def test_every_claim_in_a_table_of_the_security_page_is_on_the_page_of_evidence():
    claims = [LINK.sub(r"\1", row) for row in rows(SECURITY)]
    with_evidence = {row.partition(" [test](")[0] for row in rows(EVIDENCE)}
    assert len(claims) > 55
    assert [claim for claim in claims if claim not in with_evidence] == []


def test_every_claim_links_to_a_test():
    claims = rows(EVIDENCE)
    assert len(claims) > 80
    assert [claim for claim in claims if not TEST_LINK.search(claim)] == []


def test_every_linked_test_exists():
    links = TEST_LINK.findall(EVIDENCE)
    assert len(links) == EVIDENCE.count("../tests/")  # no link has another form
    missing = [(file, name) for file, name in links if f"def {name}(" not in (EVIDENCE_FILE.parent / file).read_text()]
    assert missing == []
