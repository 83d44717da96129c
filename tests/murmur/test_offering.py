"""Offers from the files on an author's machine."""

import pytest
from pydantic import ValidationError

from murmur.offering import make_offer
from murmur.protocol.errors import OperatorError
from murmur.protocol.offers import Offer

TASK = """import json, yaml, murmur
from parts.net import Net
try:
    import optional_package
except ImportError:
    pass
def later():
    import sklearn  # é
"""


@pytest.fixture
def reference(tmp_path) -> str:
    (tmp_path / "parts").mkdir()
    (tmp_path / "parts" / "net.py").write_text("import torch\n")
    (tmp_path / "secret.py").write_text("PASSWORD = 1\n")
    (tmp_path / "task.py").write_text(TASK, encoding="utf-8")
    return f"{tmp_path}/task.py:Task"


def test_an_offer_has_the_imported_files_and_packages(reference):
    offer = make_offer("t", reference, ["Torch>=2"])
    assert offer.files == {"parts/net.py": "import torch\n", "task.py": TASK}
    assert offer.requirements == ("Torch>=2", "pyyaml", "scikit-learn")


@pytest.mark.release
@pytest.mark.parametrize("saved", [TASK.replace("\n", "\r\n").encode(), TASK.encode("utf-8-sig")])
def test_a_file_from_windows_gives_the_same_hash(reference, tmp_path, saved):
    clean = make_offer("t", reference)
    (tmp_path / "task.py").write_bytes(saved)
    assert make_offer("t", reference).sha256 == clean.sha256


@pytest.mark.parametrize(
    ("saved", "requirement", "problem"),
    [
        (b"def broken(:", "torch", "not valid Python"),
        (TASK.encode("utf-16"), "torch", "not valid Python"),
        (b"# coding: latin-1\n# \xe9\n", "torch", "save it as UTF-8"),
        (b"#" * 1_000_001, "torch", "more than the 1 MB"),
        (b"", "torch @ https://example.org/torch.whl", "is not a requirement"),
    ],
    ids=range(5),
)
def test_what_cannot_be_offered_is_named(reference, tmp_path, saved, requirement, problem):
    (tmp_path / "task.py").write_bytes(saved)
    with pytest.raises(OperatorError, match=problem):
        make_offer("t", reference, [requirement])


def test_every_part_changes_the_hash():
    values = {"task": "t", "reference": "a.py:A", "files": {"a.py": "1", "b.py": "2"}}
    changes = [
        {},
        {"task": "u"},
        {"reference": "a.py:B"},
        {"files": {"a.py": "2", "b.py": "1"}},
        {"files": {"a.py": "1", "b.py": "2 "}},
        {"requirements": ["torch"]},
    ]
    assert len({Offer.model_validate(values | change).sha256 for change in changes}) == len(changes)


@pytest.mark.parametrize(
    "files",
    [
        {"../b.py": ""},
        {"/tmp/b.py": ""},
        {"b.pth": ""},
        {"b.py\n": ""},
        {"b.py": "# coding: utf-7\n# +AAo-print(1)"},
        {"b.py": "# a comment\rprint(1)"},
        {"b.py": "\ud800"},
        {f"f{n}.py": "" for n in range(200)},
        {"b": "", "b/c.py": ""},
    ],
    ids=range(9),
)
def test_a_site_takes_no_file_that_leaves_its_folder_or_reads_differently(files):
    with pytest.raises(ValidationError):
        Offer(task="t", reference="a.py:A", files={"a.py": ""} | files)
