"""Algorithms as files: found by name, identified by hash."""

import shutil
from pathlib import Path

import pytest

from murmur.aggregation.algorithm.installed import INCLUDED_ALGORITHMS, digest, installed, make
from murmur.aggregation.algorithm.revisions import REVISIONS
from murmur.clients.settings import parse_settings
from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import OperatorError

SOURCE = "from murmur import Algorithm\n\nclass Mine(Algorithm):\n    rate: float = 0.1\n"


def test_included_algorithms_are_installed_and_a_file_of_the_same_name_replaces_one() -> None:
    assert {"fedavg", "feddyn", "power_of_choice"} <= installed({}).keys()
    assert installed({"feddyn": "/mine/feddyn.py"})["feddyn"] == "/mine/feddyn.py"
    assert installed({})["feddyn"] == str(INCLUDED_ALGORITHMS / "feddyn.py")


def test_a_file_gives_its_algorithm_with_options_of_the_right_type(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(SOURCE)
    made = make(str(tmp_path / "mine.py"), {"rate": 1})
    assert (type(made).__name__, vars(made)) == ("Mine", {"rate": 1.0})
    assert type(make(f"{tmp_path / 'mine.py'}:Mine", {})).__name__ == "Mine"


def test_an_option_may_have_a_type_that_only_type_checkers_import(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(SOURCE + "    layers: Sequence[str] | None = None\n")
    assert vars(make(str(tmp_path / "mine.py"), {"rate": 1, "layers": ["a"]})) == {"rate": 1.0, "layers": ["a"]}


@pytest.mark.parametrize(
    ("text", "reference", "options", "said"),
    [
        (SOURCE, "mine.py", {"rate": "fast"}, "an option of Mine is wrong"),
        (SOURCE, "mine.py", {"speed": 1}, "Mine has no option 'speed'; it has: rate"),
        (SOURCE, "mine.py:Other", {}, "mine.py has no algorithm 'Other'; it has: Mine"),
        (SOURCE + SOURCE.replace("Mine", "Second"), "mine.py", {}, "several: Mine, Second. Name one"),
        ("x = 1\n", "mine.py", {}, "should have one subclass of murmur.Algorithm, and has none"),
        ("import neighbour\n", "mine.py", {}, "No module named 'neighbour'.*installed packages only"),
        (None, "mine.py", {}, "the algorithm's file cannot be read"),
    ],
)
def test_what_is_wrong_with_a_file_is_reported(
    tmp_path: Path, text: str | None, reference: str, options: dict[str, object], said: str
) -> None:
    (tmp_path / "neighbour.py").write_text("")
    if text is not None:
        (tmp_path / "mine.py").write_text(text)
    with pytest.raises(OperatorError, match=said):
        make(str(tmp_path / reference), options)


def test_a_name_that_is_built_in_is_taken(tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match="fedprox is built in: give your algorithm another name"):
        parse_settings({"name": "a", "coordinator": "https://c", "algorithms": {"fedprox": "x.py"}}, tmp_path)
    found = parse_settings({"name": "a", "coordinator": "https://c", "algorithms": {"mine": "x.py"}}, tmp_path)
    assert found.algorithms == {"mine": str(tmp_path / "x.py")}


def test_another_file_than_the_runs_is_refused(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(SOURCE)
    known = digest(str(tmp_path / "mine.py"))
    (tmp_path / "mine.py").write_text(SOURCE + "# changed\n")
    with pytest.raises(OperatorError, match=f"the run's has {known[:12]}…: install the same file"):
        make(str(tmp_path / "mine.py"), {}, sha256=known)


def test_every_included_file_has_a_revision() -> None:
    assert {path.stem for path in INCLUDED_ALGORITHMS.glob("[a-z]*.py")} == {
        name for name in REVISIONS if "." not in name
    }
    assert all(Path(file).is_file() for file in installed({}).values())


def test_an_included_file_is_identified_by_its_revision(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    released = "8d76b99d1f15db8c1db89e4fa67670d4734d9310b68381697ec81fd4ac24454c"  # in stored runs
    monkeypatch.setattr(
        "murmur.aggregation.algorithm.installed.INCLUDED_ALGORITHMS",
        shutil.copytree(INCLUDED_ALGORITHMS, tmp_path / "included"),
    )
    file = Path(installed({})["feddyn"])
    file.write_text(file.read_text() + "# a new comment\n")
    assert digest(str(file)) == digest(f"{file}:FedDyn") == released
    assert type(make(str(file), {}, sha256=released)).__name__ == "FedDyn"
    assert digest(shutil.copy(str(file), str(tmp_path))) == sha256_hex(file.read_bytes())
    monkeypatch.setitem(REVISIONS, "feddyn", 2)
    with pytest.raises(OperatorError, match=r"has revision 2 of feddyn .* install the release or file that started"):
        make(str(file), {}, sha256=released)
