"""A site evaluates a model with the options that have trained it, on today's files, as far as it still allows that."""

from pathlib import Path

import pytest

from murmur.clients.agent.agent_state import AgentState
from murmur.clients.agent.current_paths import text_with_current_paths, with_current_paths
from murmur.clients.agent.model_code import Setup, setups_for
from murmur.clients.offers.kept_code import Trained
from murmur.clients.settings import TaskEntry, parse_settings
from murmur.engine.task.script_arguments import own_words
from murmur.engine.task.task_code import task_code
from murmur.protocol.errors import NotAllowed
from murmur.protocol.evaluation.question import Question, Training
from murmur.protocol.task_references import with_arguments

from ...scripts import write


@pytest.mark.parametrize(
    ("kept", "today", "with_same_code", "with_other_code"),
    [
        ("--width 8 --data a.csv", "--width 16 --data=b.csv", "--width 8 --data b.csv", "--width 8 --data b.csv"),
        ("--data a.csv", "--data a.csv --omit no.csv", "--data a.csv --omit no.csv", "--data a.csv"),
        ("--files a.csv b.csv", "--files a.csv", "--files a.csv", "--files a.csv"),
        ("fit /d/all --lr 1", "fit --lr 2 /d/agreed", "fit /d/agreed --lr 1", "fit /d/agreed --lr 1"),
        ("--base org/small", "--base org/large", "--base org/small", "--base org/small"),
        ("--config a.yaml --data a.csv", "--config b.yaml --data b.csv", *["--config a.yaml --data b.csv"] * 2),
        ("opt.name=sgd data.file=/d/a", "opt.name=adam data.file=/d/b", *["opt.name=sgd data.file=/d/b"] * 2),
    ],
)
def test_a_script_gets_todays_paths(kept: str, today: str, with_same_code: str, with_other_code: str):
    entry = TaskEntry(reference="/code/train.py", options={"args": today})
    for has_same_code, expected in ((True, with_same_code), (False, with_other_code)):
        assert own_words(with_current_paths({"args": kept}, entry, has_same_code=has_same_code)) == expected.split()


@pytest.mark.parametrize(
    "layout",
    [
        "data:\n  file: {file}  # rows\n  password: {password}\nscale: {scale}\n_target_: {target}\nbase: {base}",
        '[data]\nfile = "{file}"\npassword = "{password}"\nscale = {scale}\nmodel = "{target}"\nbase = "{base}"',
        '{{"file": "{file}", "password": "{password}", "scale": {scale}, "model": "{target}", "base": "{base}"}}',
    ],
)
@pytest.mark.parametrize("file", ["b.csv", "/data/2026 all", "${root}/b", "s3://rows/b"])
def test_a_settings_file_gets_only_todays_paths_and_credentials(layout: str, file: str, tmp_path: Path):
    (tmp_path / "b.csv").touch()
    file = file if '"' in layout else file.replace(" ", "_")
    of_model = {"scale": 1, "target": "models.Small", "base": "org/small"}
    kept = layout.format(file="a.csv", password="old", **of_model)
    today = layout.format(file=file, password="new", scale=255, target="models.Large", base="org/large")
    assert text_with_current_paths(kept, today, [tmp_path]) == layout.format(file=file, password="new", **of_model)


def test_a_task_gets_todays_paths():
    entry = TaskEntry(reference="/code/task.py:Risk", options={"width": 16, "files": ["b.csv"], "omit": "no.csv"})
    kept = {"width": 8, "files": ["a.csv", "b.csv"]}
    assert with_current_paths(kept, entry, has_same_code=True) == {"width": 8, "files": ["b.csv"], "omit": "no.csv"}
    assert with_current_paths(kept, entry, has_same_code=False) == {"width": 8, "files": ["b.csv"]}


def test_closed_arguments_and_withdrawn_options_are_not_used(tmp_path: Path, identities):
    entry = TaskEntry(reference=str(write(tmp_path)), options={"table": "all"}, named_args=("mu",))
    settings = parse_settings({"name": "alpha", "coordinator": "http://127.0.0.1:1"}, tmp_path)
    site = AgentState(settings, identities["alpha"])
    code = task_code(entry.reference)
    site.kept_code.keep_files("t", entry)
    site.kept_code.note("t", "run", 1, Trained(code, entry.options, with_arguments({}, {"mu": 0.5}), 100))
    question = Question.model_construct(trainings=(Training(run="run", version=3),))

    def setup_with(**changes) -> Setup:
        return setups_for(question, "t", Setup(entry.model_copy(update=changes)), site)[0]

    assert own_words(setup_with(options={"table": "agreed"}).entry.options) == ["--table", "all"]
    with pytest.raises(NotAllowed, match="--open mu"):
        setup_with(named_args=())

    site.offers.decide(site.kept_code.files_of("t", code).sha256, "denied")
    assert setup_with().entry == entry
    with pytest.raises(NotAllowed, match="withdrawn"):
        setup_with(options={"table": "agreed"})
    site.record.close()
