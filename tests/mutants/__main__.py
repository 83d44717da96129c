"""`python -m tests.mutants [PATCH…]` shows that CI's tests catch each deliberate fault of this folder.

Each patch says what it breaks, and names a test that must then fail. It is applied to a copy of the source.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import pytest

from . import PATCHES, ROOT, catching_test


def main(patches: list[Path]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder)
        copy_source(copy)
        control = run_tests(copy, *map(catching_test, patches))
        if control.returncode != pytest.ExitCode.OK:
            sys.exit(f"{control.stdout}The tests must pass without a fault.")
        missed = [patch for patch in patches if not is_caught(patch, copy)]

    print(f"CI's tests catch {len(patches) - len(missed)} of {len(patches)} faults.")
    sys.exit(1 if missed else 0)


def is_caught(patch: Path, copy: Path) -> bool:
    subprocess.run(["git", "apply", patch], cwd=copy, check=True)
    tested = run_tests(copy, catching_test(patch))
    subprocess.run(["git", "apply", "--reverse", patch], cwd=copy, check=True)

    # An error, as in an import, would not show that the test notices the fault.
    has_failed = any(line.startswith("FAILED ") for line in tested.stdout.splitlines())
    print(f"{patch.stem}: {'caught' if has_failed else 'NOT CAUGHT'}", flush=True)
    return has_failed


def copy_source(copy: Path) -> None:
    """Copy the packages to the same paths as in the repository, and link them into `murmur` by their import names."""
    folders = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-dir"]
    for package, folder in folders.items():
        shutil.copytree(ROOT / folder, copy / folder)
        if package != "murmur":
            link = copy.joinpath(*package.split("."))
            link.parent.mkdir(exist_ok=True)
            link.symlink_to(copy / folder)
    (copy / "path").mkdir()
    (copy / "path" / "murmur").symlink_to(copy / "murmur")


def run_tests(copy: Path, *tests: str) -> subprocess.CompletedProcess[str]:
    """Run those of these tests that are in CI's set, with the copy's source."""
    command = [sys.executable, "-P", "-m", "pytest", "--quiet", "--exitfirst", "--sets", "quick,slow", *tests]
    # Without new bytecode, because Python would miss a patch that keeps a file's size and second.
    environment = os.environ | {"PYTHONPATH": str(copy / "path"), "PYTHONDONTWRITEBYTECODE": "1"}
    return subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True)


if __name__ == "__main__":
    main([Path(name).absolute() for name in sys.argv[1:]] or PATCHES)
