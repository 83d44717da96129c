"""`make test-changed` chooses the nearest tests that fit into its time."""

from pathlib import Path

import pytest

from .changed import choose, distances_from
from .durations import Duration
from .sets import Part

SOURCES = {
    "privacy/masks.py": "",
    "privacy/client.py": "from .masks import Masks",
    "clients/agent/agent.py": "def run():\n    from murmur.privacy import client",
    "murmur/cli.py": "import murmur.clients.agent.agent",
    "tests/command.py": "from murmur.cli import app",
    "tests/privacy/test_masks.py": "",
    "tests/privacy/test_shamir.py": "",
    "tests/rounds/test_steps.py": "from murmur.privacy import masks",
    "tests/clients/test_resume.py": "from murmur.clients.agent.agent import run",
    "tests/web/test_pages.py": "from ..command import murmur",
    "tests/docs/test_examples.py": "",
}


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        (
            "privacy/masks.py",
            {"privacy/test_masks": 1, "rounds/test_steps": 1, "privacy/test_shamir": 2, "clients/test_resume": 3},
        ),
        ("murmur/cli.py", {"web/test_pages": 2}),
        ("tests/command.py", {"web/test_pages": 1}),
        ("tests/privacy/test_masks.py", {"privacy/test_masks": 0, "privacy/test_shamir": 2}),
        ("web/templates/run.html", {"web/test_pages": 2}),
        ("docs/install.md", {"docs/test_examples": 1}),
        ("privacy/deleted.py", {"privacy/test_masks": 2, "privacy/test_shamir": 2}),
    ],
)
def test_distances_follow_imports_and_names(tmp_path: Path, changed: str, expected: dict[str, int]):
    for file, source in SOURCES.items():
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(source)

    distances = distances_from([changed], tmp_path, [*SOURCES, changed] if changed.endswith(".py") else SOURCES)
    assert distances == {f"tests/{name}.py": distance for name, distance in expected.items()}


def test_the_nearest_parts_of_all_sets_fill_the_budget():
    """Three workers do 180 s of tests in a minute, and the budget is 8.5 minutes."""
    minutes = {
        Part("near", "cpu", "slow"): 2.5,
        Part("near", "cpu", "release"): 20,
        Part("near", "gpu", "release"): 2.5,
        Part("middle", "cpu", "release"): 2.5,
        Part("far", "cpu", "slow"): 0.5,
        Part("far", "gpu", "slow"): 0.75,
    }
    durations = {part: Duration(1, 180 * minutes[part]) for part in minutes}

    chosen, left_out = choose({"far": 3, "middle": 2, "near": 1, "new": 0}, durations)

    assert left_out == [Part("near", "cpu", "release"), Part("far", "gpu", "slow")]
    assert Part("new", "gpu", "release") in chosen
