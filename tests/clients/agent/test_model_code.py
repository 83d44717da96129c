"""A site evaluates a model with the options that have trained it, on today's files, as far as it still allows that."""

import json
import tomllib
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
import tomlkit
import yaml

from murmur.clients.agent.agent_state import AgentState
from murmur.clients.agent.current_paths import with_current_paths
from murmur.clients.agent.current_settings import text_with_current_paths
from murmur.clients.agent.model_code import Setup, setups_for
from murmur.clients.agent.row_selection import with_one_batch_size
from murmur.clients.offers.kept_code import Trained
from murmur.clients.settings import TaskEntry, parse_settings
from murmur.clients.site.record import Record
from murmur.engine.task.job import Result
from murmur.engine.task.script_arguments import own_words
from murmur.engine.task.task_code import task_code
from murmur.protocol.errors import NotAllowed
from murmur.protocol.evaluation.question import Question, Training
from murmur.protocol.messages import SecureTerms
from murmur.protocol.project_files import without_secrets
from murmur.protocol.task_references import with_arguments

from ...scripts import write
from ..scripted import A


@pytest.mark.parametrize(
    ("kept", "today", "with_same_code", "with_other_code"),
    [
        ("--width 8 --data a.csv", "--width 16 --data=b.csv", "--width 8 --data b.csv", "--width 8 --data b.csv"),
        ("--data a.csv", "--data a.csv --omit no.csv", "--data a.csv --omit no.csv", "--data a.csv"),
        ("--files a.csv b.csv", "--files a.csv", "--files a.csv", "--files a.csv"),
        ("fit /d/all --lr 1", "fit --lr 2 /d/agreed", "fit /d/agreed --lr 1", "fit /d/agreed --lr 1"),
        ("--base org/small", "--base org/large", "--base org/small", "--base org/small"),
        ("data=cohort25 width=8", "data=cohort26 width=9", *["width=8 data=cohort26"] * 2),
        ("--config a.yaml --data a.csv", "--config b.yaml --data b.csv", *["--config a.yaml --data b.csv"] * 2),
        ("opt.name=sgd data.file=/d/a", "opt.name=adam data.file=/d/b", *["opt.name=sgd data.file=/d/b"] * 2),
    ],
)
def test_a_script_gets_todays_paths(kept: str, today: str, with_same_code: str, with_other_code: str):
    entry = TaskEntry(reference="/code/train.py", options={"args": today})
    for has_same_code, expected in ((True, with_same_code), (False, with_other_code)):
        assert own_words(with_current_paths({"args": kept}, entry, has_same_code=has_same_code)) == expected.split()


@pytest.mark.parametrize("suffix", [".yaml", ".json", ".toml"])
@pytest.mark.parametrize("file", ["y2026.csv", "/data/2026 all", "${root}/b", "s3://rows/b", ["/d/b.csv", "/d/c.csv"]])
def test_a_settings_file_gets_only_todays_paths_and_credentials(suffix: str, file: object, tmp_path: Path):
    dump, load = {
        ".yaml": (yaml.safe_dump, yaml.safe_load),
        ".json": (partial(json.dumps, indent="\t"), json.loads),
        ".toml": (tomlkit.dumps, tomllib.loads),
    }[suffix]
    of_model = {"scale": 1, "_target_": "models.Small", "base": "org/small", "scaler": "/m/1.pkl", "pad_token": "a"}
    of_other = {"scale": 255, "_target_": "models.Large", "base": "org/large", "scaler": "/m/2.pkl", "pad_token": "b"}
    data = {"file": file, "dir": "cohort26", "password": "new, #1"}
    kept = dump(of_model | {"data": {"file": ["/d/a.csv"], "dir": "cohort25", "password": "old"}})
    today = dump(of_other | {"data": data, "log": {"file": "/logs/a"}})

    assert "old" not in without_secrets(kept)
    merged = text_with_current_paths(f"a{suffix}", without_secrets(kept), today, [tmp_path])
    assert load(merged) == of_model | {"data": data}
    assert text_with_current_paths(f"a{suffix}", without_secrets(today), today, [tmp_path]) == today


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


def test_a_model_gets_no_metrics_once_any_of_its_batch_sizes_has_changed(tmp_path: Path):
    masked = A.model_copy(update={"secure": SecureTerms(cohort=("a", "b"), threshold=2, min_clients=2, clip_value=8)})
    metrics = {"loss": (1.0, 2.0), "train_loss": (3.0, 4.0)}

    def sent(model: str, loader: int = 32, **arguments: float) -> list[str]:
        seen = {"arguments": arguments, "settings": {"batch_size": [loader]}}
        result = Result(update=None, examples=9, steps=1, metrics=metrics, seconds=0, **seen)
        return [*with_one_batch_size(masked.model_copy(update={"model": model}), result, record).metrics]

    with closing(Record(tmp_path / "record")) as record:
        assert sent("a", eval_batch_size=100, lr=0.1) == sent("a", eval_batch_size=100, lr=0.2) == [*metrics]
        assert sent("a", eval_batch_size=200) == sent("a", loader=64, eval_batch_size=100) == ["train_loss"]
        assert sent("b", eval_batch_size=200) == sent("a", eval_batch_size=100) == [*metrics]
