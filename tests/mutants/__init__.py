"""Deliberate faults, as patches of the source. `make test-mutants` shows that CI's tests catch them."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PATCHES = sorted(Path(__file__).parent.glob("*.patch"))


def catching_test(patch: Path) -> str:
    """Return the test that a patch names in its line "Caught by: …"."""
    (test,) = re.findall(r"^Caught by: (\S+)$", patch.read_text(), re.MULTILINE)
    return test
