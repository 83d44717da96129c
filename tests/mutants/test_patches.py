"""The deliberate faults follow the code and the tests when those change."""

import subprocess
from pathlib import Path

import pytest

from . import PATCHES, ROOT, catching_test


@pytest.mark.parametrize("patch", PATCHES, ids=lambda patch: patch.stem)
def test_a_fault_fits_the_source_and_names_a_test(patch: Path):
    applied = subprocess.run(["git", "apply", "--check", patch], cwd=ROOT, capture_output=True, text=True)
    assert applied.returncode == 0, f"write the same fault for the changed code: {applied.stderr}"

    file, _, function = catching_test(patch).partition("::")
    assert f"def {function}(" in (ROOT / file).read_text()
