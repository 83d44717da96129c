"""`murmur run start --offer` names the files that stay behind, and --include sends them."""

from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from murmur.commands.model.tuned import _has_other_code
from murmur.commands.run import group
from murmur.protocol.offers import Offer

from ....command import RECIPE, TASK, murmur
from ....hydra_project import FILES, ROWS, TRAIN, write_project

pytestmark = pytest.mark.slow

READS_SETTINGS = TASK + 'import pathlib\nSETTINGS = pathlib.Path(__file__).with_name("config.json")\n'
COMPUTES_A_NAME = TASK.replace("torch.nn.Linear(1, 1)", '__import__("importlib").import_module("nets." + "a").NET')


@pytest.fixture
def offers(tmp_path, monkeypatch) -> list[Offer]:
    """What the coordinator gets from an author, whose current folder is an ordinary project."""
    received: list[Offer] = []

    @contextmanager
    def connected(data):
        yield SimpleNamespace(
            clients=list, runs=lambda task: [], offer=received.append, start_run=lambda *_, **options: "run"
        )

    monkeypatch.setattr(group, "connected", connected)
    monkeypatch.setattr(group, "_report_new_run", lambda *_, **options: None)
    monkeypatch.chdir(tmp_path)
    write({"recipe.toml": RECIPE, "README.md": "", "LICENSE": "", ".env": "", "venv/pyvenv.cfg": ""})
    return received


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)


def start(*options: str):
    return murmur("run", "start", "recipe.toml", "--offer", "task.py:Line", *options)


@pytest.mark.release
def test_nothing_is_said_about_the_usual_files_of_a_project(offers):
    write({"task.py": TASK + "    def __init__(self, data): pass\n", "rows.csv": "", "murmur-data/ca.key": ""})
    assert start("-o", "data=rows.csv").err == "" and [*offers[0].files] == ["task.py"]


@pytest.mark.release
def test_a_file_of_settings_is_named_until_it_is_included(offers):
    write({"task.py": READS_SETTINGS, "config.json": '{"wide": true}\r\n', "patients.csv": "", "images/a.png": ""})
    warning, others = start().err.splitlines()
    assert warning.startswith("warning: the code names config.json") and warning.endswith("add --include config.json")
    assert others.startswith("not offered: images, patients.csv;")

    done = start("--include", "config.json")
    assert done.err.splitlines() == [others] and "config.json, task.py" in done.out
    assert offers[1].files == {"config.json": '{"wide": true}\n', "task.py": READS_SETTINGS}


@pytest.mark.release
@pytest.mark.parametrize(
    ("task", "missing", "included"),
    [
        (COMPUTES_A_NAME, "No module named 'nets'", "nets"),
        (READS_SETTINGS + "SETTINGS.stat()", "config", "config.json"),
    ],
    ids=["module", "file"],
)
def test_what_the_offer_lacks_is_one_line_with_a_remedy(offers, task, missing, included):
    write({"task.py": task, "config.json": "", "nets/a.py": "from layers import NET", "nets/patients.json": ""})
    write({"layers.py": "import torch\nNET = torch.nn.Linear(1, 1)"})
    refused = start()
    error = refused.err.splitlines()[-1]
    assert refused.code == 1 and missing in error and error.endswith("with --include") and not offers

    assert start("--include", included).code == 0
    assert "nets/patients.json" not in offers[0].files and offers[0].requirements == ("torch",)


@pytest.mark.parametrize(
    ("path", "problem"),
    [
        ("none.json", "there is no file or folder"),
        ("conf", "include each other file by its own name"),
        ("weights.bin", "only text in UTF-8"),
        (".env", "can't be offered"),
        (__file__, "outside the task's folder"),
    ],
    ids=range(5),
)
def test_what_cannot_be_included_is_refused(offers, path, problem):
    write({"task.py": TASK, "conf/a.json": ""})
    Path("weights.bin").write_bytes(b"\xff\xfe")
    assert problem in " ".join(start("--include", path).err.split()) and not offers


@pytest.mark.release
def test_an_included_file_that_is_opened_by_a_relative_path_needs_its_folder(offers, monkeypatch):
    write({"code/task.py": TASK + 'open("config.json").close()', "code/config.json": ""})
    refused = murmur("run", "start", "recipe.toml", "--offer", "code/task.py:Line", "--include", "code/config.json")
    monkeypatch.chdir(refused.err.split()[-1])
    assert murmur("run", "start", "../recipe.toml", "--offer", "task.py:Line", "--include", "config.json").code == 0


def test_a_folder_of_settings_is_included_without_what_may_be_data(offers):
    write({"task.py": TASK, "conf/a.yaml": "lr: 1", "conf/patients.json": ""})
    assert "not offered: conf/patients.json;" in start("--include", "conf").err
    assert [*offers[0].files] == ["conf/a.yaml", "task.py"]


@pytest.mark.release
def test_an_export_recognizes_code_with_included_files(offers):
    write({"task.py": READS_SETTINGS, "config.json": "1"})
    start("--include", "config.json")
    (offer,) = offers
    run = SimpleNamespace(recipe=SimpleNamespace(task="t"))
    lineage = SimpleNamespace(
        run=run, site_code=offer.code, offer_requirements=offer.requirements, offer_files=[*offer.files]
    )
    assert not _has_other_code("task.py:Line", lineage)
    write({"config.json": "2"})
    assert _has_other_code("task.py:Line", lineage)


OF_HYDRA = ["conf/config.yaml", "conf/model/small.yaml", "conf/optimizer/sgd.yaml", "nets/small.py", "train.py"]
READS_MORE = """
for name in ("data/config.yaml", "ward.yaml", "scale.yaml", "db.toml", "conf/omit.yaml"):
    open(name).close()
"""
WARD = "".join(f"patient{number}: {{age: 70}}\n" for number in range(5))


def offer_script(*words: str, script: str = "train.py"):
    return murmur("run", "start", "recipe.toml", "--offer", script, *words)


def test_a_scripts_offer_has_the_files_that_it_has_loaded_but_no_data(offers):
    others = {"data/rows.csv": ROWS, "data/config.yaml": "rows: 20", "ward.yaml": WARD, "scale.yaml": "mean: 1"}
    others |= {"db.toml": 'password = "x"', "conf/omit.yaml": "ids: [P001, P017, P023, P101, P250]"}
    write_project(Path(), FILES | others | {"train.py": READS_MORE + TRAIN})
    done = offer_script()
    assert done.code == 0 and "The sites will prepare" not in done.err
    assert [*offers[0].files] == sorted([*OF_HYDRA, "scale.yaml"])
    assert offers[0].requirements == ("hydra-core", "numpy", "torch")


def test_an_author_without_data_offers_the_same_files(offers):
    write_project(Path())
    assert "The sites will prepare the run, because train.py lacks data/rows.csv here." in offer_script().err
    assert [*offers[0].files] == OF_HYDRA


@pytest.mark.parametrize(
    ("old", "new"),
    [('"conf"', '"configs"'), pytest.param("np.loadtxt", "loadtxt", marks=pytest.mark.release)],
    ids=["settings", "name"],
)
def test_a_broken_script_is_not_offered(offers, old, new):
    write_project(Path(), FILES | {"train.py": TRAIN.replace(old, new)})
    refused = offer_script()
    assert refused.code == 1 and "nothing was offered" in refused.err and not offers


@pytest.mark.release
def test_settings_above_the_scripts_folder_are_offered(offers):
    files = {name.replace("nets/", "src/nets/"): text for name, text in FILES.items() if name != "train.py"}
    write_project(Path(), files | {"src/train.py": TRAIN.replace('"conf"', '"../conf"'), "sample.csv": ROWS})
    assert offer_script("--", "data.path=sample.csv", script="src/train.py").code == 0
    assert offers[0].reference == "src/train.py:__main__" and "src/nets/small.py" in offers[0].files
