"""Commands with a real coordinator."""

import hashlib
import json
import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ..command import RECIPE, TASK, murmur
from ..forked import running
from ..small_disk import small_disk
from ..waiting import wait_until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The data folder of a running coordinator."""
    folder = tmp_path_factory.mktemp("coordinator")
    serve = ("coordinator", "serve", "--data", folder, "--port", "0", "--json", "--insecure-http")
    with running(*serve, log=folder / "log"):
        wait_until((folder / "operator.json").exists, 30, "the coordinator", log=folder / "log")
        yield folder


@pytest.mark.release
def test_an_organization_is_invited_enrolled_approved_and_revoked(data: Path, tmp_path: Path):
    join = json.loads(murmur("coordinator", "invite", "clinic", "--data", data, "--json").out)["join"]
    task = tmp_path / "task.py"
    task.write_text(TASK)
    folder = tmp_path / "clinic"
    arguments = ("client", "enroll", join, "--name", "clinic", "--dir", folder, "--task", f"t={task}:Line", "--json")
    enrolled = json.loads(murmur(*arguments).out)
    assert enrolled["state"] == "pending"
    assert (folder / "identity.pem").stat().st_mode & 0o777 == 0o600
    shown = json.loads(murmur("coordinator", "clients", "--data", data, "--json").out)
    assert [c["fingerprint"] for c in shown if c["id"] == "clinic"] == [enrolled["fingerprint"]]
    assert murmur("coordinator", "approve", "clinic", "--data", data).out == "clinic is active\n"
    assert murmur("coordinator", "revoke", "clinic", "--data", data).out == "clinic is revoked\n"
    again = murmur("coordinator", "approve", "clinic", "--data", data)
    assert again.code == 1 and "invite a revoked organization again" in again.err


@pytest.mark.release
def test_a_run_is_started_shown_listed_and_stopped_and_its_first_model_pulled(data: Path, tmp_path: Path):
    (tmp_path / "task.py").write_text(TASK)
    (tmp_path / "recipe.toml").write_text(RECIPE)
    start = ("run", "start", tmp_path / "recipe.toml", "--task", f"{tmp_path / 'task.py'}:Line", "--data", data)
    run = json.loads(murmur(*start, "--set", "train.lr=0.25", "--json").out)["id"]
    shown = json.loads(murmur("run", "show", run, "--data", data, "--json").out)
    assert shown["run"]["recipe"]["train"]["lr"] == 0.25
    assert shown["current"]["state"] == "selecting"
    listed = json.loads(murmur("run", "list", "--data", data, "--json").out)
    assert [r["state"] for r in listed if r["id"] == run] == ["running"]
    assert run in murmur("run", "list", "--data", data).out
    pulled = murmur("model", "pull", f"{run}@0", "--out", tmp_path / "m.safetensors", "--data", data, "--json")
    assert json.loads(pulled.out)["version"] == 0
    from safetensors.numpy import load_file

    assert set(load_file(tmp_path / "m.safetensors")) == {"weight", "bias"}
    small = tmp_path / "small.safetensors"
    exported = murmur("model", "export", f"{run}@0", "--int8", "--out", small, "--data", data, "--json")
    assert json.loads(exported.out)["version"] == f"{run}@0"
    assert set(load_file(small)) == {"weight", "weight.scale", "bias"}
    assert murmur("run", "stop", run, "--data", data).code == 0
    assert murmur("run", "watch", run, "--data", data).code == 1  # the run did not finish
    lines = murmur("run", "watch", run, "--data", data, "--json").out.splitlines()
    assert json.loads(lines[-1])["data"]["state"] == "stopped"


@pytest.fixture
def run(data: Path, tmp_path: Path) -> Iterator[str]:
    """A run that waits for clients; stopped after the test."""
    (tmp_path / "task.py").write_text(TASK)
    (tmp_path / "recipe.toml").write_text(RECIPE)
    start = ("run", "start", tmp_path / "recipe.toml", "--task", f"{tmp_path / 'task.py'}:Line", "--data", data)
    started = murmur(*start, "--json")
    assert started.code == 0, started.err
    run = json.loads(started.out)["id"]
    yield run
    murmur("run", "stop", run, "--data", data)


def test_a_model_that_cannot_be_written_leaves_a_message_and_no_file(data: Path, run: str, tmp_path: Path):
    pull = ("model", "pull", f"{run}@0", "--data", data, "--out")
    nowhere = murmur(*pull, tmp_path / "none/m.safetensors")
    assert (nowhere.code, nowhere.err) == (1, f"error: {tmp_path}/none/m.safetensors: No such file or directory\n")
    with small_disk(tmp_path / "small", "8k") as small:
        (small / "filler").write_bytes(bytes(8192))
        full = murmur(*pull, small / "m.safetensors")
        assert (full.code, full.err) == (1, f"error: {small}/m.safetensors: No space left on device\n")
        assert [path.name for path in small.iterdir()] == ["filler"]
    assert murmur(*pull, tmp_path / "m.safetensors").code == 0
    sha256 = hashlib.sha256((tmp_path / "m.safetensors").read_bytes()).hexdigest()
    file = data / "blobs/sha256" / sha256[:2] / sha256
    kept = file.rename(tmp_path / "kept")
    lost = murmur(*pull, tmp_path / "m.safetensors")
    kept.rename(file)
    assert f"is lost: copy blobs/sha256/{sha256[:2]}/{sha256} from a backup" in lost.err
    assert "simulation" not in lost.err


@pytest.mark.release
def test_a_run_is_paused_resumed_and_stopped_while_it_is_watched(data: Path, run: str):
    watch = [sys.executable, "-m", "murmur", "run", "watch", run, "--data", str(data), "--json"]
    with subprocess.Popen(watch, stdout=subprocess.PIPE, text=True) as watching:
        try:
            assert murmur("run", "pause", run, "--data", data).out == f"run {run} is paused by operator\n"
            assert (
                f"{run}  auto, masked, round 0 of 2, paused by operator\n"
                in murmur("run", "show", run, "--data", data).out
            )
            assert json.loads(murmur("run", "pause", run, "--data", data, "--json").out)["state"] == "paused"
            resumed = json.loads(murmur("run", "resume", run, "--data", data, "--json").out)
            assert (resumed["id"], resumed["state"], resumed["paused_by"]) == (run, "running", None)
            assert murmur("run", "stop", run, "--data", data).out == f"run {run} is stopped by operator\n"
            lines, _ = watching.communicate(timeout=60)
        finally:
            watching.kill()
    said = [e["data"]["state"] for e in map(json.loads, lines.splitlines()) if e["kind"] == "run"]
    assert said == ["running", "paused", "running", "stopped"]
    again = murmur("run", "pause", run, "--data", data)
    assert again.code == 1 and "the run is stopped" in again.err


@pytest.mark.release
def test_a_latin_1_terminal_gets_a_hyphen_for_a_dash(data: Path, run: str):
    for command in (("run", "list"), ("coordinator", "clients")):
        done = subprocess.run(
            [sys.executable, "-m", "murmur", *command, "--data", str(data)],
            capture_output=True,
            env=os.environ | {"PYTHONIOENCODING": "latin-1", "PYTHONUTF8": "0"},
        )
        assert done.returncode == 0, done.stderr
        assert command[0] != "run" or b" - " in done.stdout


def test_a_timeout_while_waiting_for_a_run_is_exit_code_three(data: Path, run: str):
    done = murmur("run", "watch", run, "--timeout", "0.3", "--data", data)
    assert done.code == 3 and "has not ended after 0.3 s" in done.err


def test_a_second_masked_run_gets_a_new_first_model_unless_its_seed_is_set(data: Path, run: str, tmp_path: Path):
    start = ("run", "start", tmp_path / "recipe.toml", "--task", f"{tmp_path / 'task.py'}:Line", "--data", data)
    first_models = []
    for settings in (("--set", "seed=0"), ("--set", "seed=0"), ()):
        other = json.loads(murmur(*start, *settings, "--json").out)["id"]
        first_models.append(json.loads(murmur("model", "show", f"{other}@0", "--data", data, "--json").out)["sha256"])
        murmur("run", "stop", other, "--data", data)
    assert first_models[0] == first_models[1] != first_models[2]


def test_runs_are_compared_by_what_differs(data: Path, run: str, tmp_path: Path):
    start = ("run", "start", tmp_path / "recipe.toml", "--task", f"{tmp_path / 'task.py'}:Line", "--data", data)
    other = json.loads(murmur(*start, "--set", "train.lr=0.25", "--json").out)["id"]
    found = json.loads(murmur("run", "compare", run, other, "--data", data, "--json").out)
    assert found["settings"].pop("train.lr") == {run: "0.01", other: "0.25"} and found["runs"] == []
    assert found["settings"].keys() <= {"seed"}  # a repeated masked run has a new one
    assert "train.lr" in murmur("run", "compare", run, other, "--data", data).out
    alone = murmur("run", "compare", run, "--data", data)
    assert alone.code == 2 and "two to 4 runs" in alone.err
    assert "no run has the metric" in murmur("run", "compare", run, other, "--metric", "f1", "--data", data).err
    murmur("run", "stop", other, "--data", data)


def test_the_log_of_a_run_is_printed_as_text_and_as_json_lines(data: Path, run: str, tmp_path: Path):
    said = murmur("run", "logs", run, "--data", data).out
    assert "Run t started by operator" in said
    kinds = [json.loads(line)["kind"] for line in murmur("run", "logs", run, "--data", data, "--json").out.splitlines()]
    assert kinds[0] == "run" and "phase" in kinds
    to = tmp_path / "events.jsonl"
    assert murmur("run", "export", run, "--format", "jsonl", "--out", to, "--data", data).code == 0
    kept = [json.loads(line)["kind"] for line in to.read_text().splitlines()]
    assert kept[: len(kinds)] == kinds


def test_a_run_that_is_not_there_is_answered_with_what_may_have_been_meant(data: Path, run: str):
    for command in ("run show", "run stop", "run logs", f"run compare {run}", "model list --run"):
        unknown = murmur(*command.split(), "none", "--data", data)
        assert unknown.code == 1 and f"no run 'none': see `murmur run list --data {data}`" in unknown.err
        assert f"did you mean {run}?" in murmur(*command.split(), run[:-2], "--data", data).err


def test_the_audit_log_is_filtered_by_who_and_by_what(data: Path, run: str):
    def told(*options: str) -> set[str]:
        found = json.loads(murmur("audit", "log", *options, "--data", data, "--json").out)
        return {entry["subject"] for entry in found}

    assert told("--what", run) == {run} and len(told()) > 1
    assert run in told("--by", "operator") and told("--by", "nobody") == set()


def test_a_run_and_a_model_tell_who_is_in_them(data: Path, run: str):
    shown = json.loads(murmur("run", "show", run, "--data", data, "--json").out)
    assert shown["newest"]["n"] == 0 and shown["newest"]["who"] == shown["newest"]["missing"] == []
    assert "version 0 is the initial model" in murmur("run", "show", run, "--data", data).out
    model = json.loads(murmur("model", "show", f"{run}@0", "--data", data, "--json").out)
    lineage = model.pop("lineage")
    assert model == shown["newest"]
    assert lineage["code"] == hashlib.sha256(TASK.encode()).hexdigest() and len(lineage["recipe"]) == 64
    assert model["sha256"] in murmur("model", "show", run, "--data", data).out
    assert "missing" in murmur("model", "list", "--run", run, "--data", data).out
    assert murmur("model", "show", f"{run}@1", "--data", data).code == 1


@pytest.mark.release
def test_an_alias_is_promoted_pulled_by_name_and_rolled_back(data: Path, run: str, tmp_path: Path):
    (tmp_path / "task.py").write_text(TASK)
    (tmp_path / "recipe.toml").write_text(RECIPE.replace('name = "t"', 'name = "line"'))
    start = ("run", "start", tmp_path / "recipe.toml", "--task", f"{tmp_path / 'task.py'}:Line", "--data", data)
    first, second = (json.loads(murmur(*start, "--set", f"seed={n}", "--json").out)["id"] for n in (1, 2))
    promoted = murmur("model", "promote", f"{first}@0", "--as", "production", "--data", data)
    assert promoted.out.startswith(f"line@production is now {first}@0, ")
    moved = json.loads(murmur("model", "promote", second, "--as", "production", "--data", data, "--json").out)
    assert (moved["n"], moved["version"], moved["before"]) == (2, {"run": second, "n": 0}, {"run": first, "n": 0})
    assert f"{second}@0  production" in murmur("model", "list", "--run", second, "--data", data).out
    pull = ("model", "pull", "line@production", "--out", tmp_path / "m.safetensors", "--data", data, "--json")
    pulled = json.loads(murmur(*pull).out)
    assert (pulled["run"], pulled["sha256"]) == (second, moved["sha256"])
    assert hashlib.sha256((tmp_path / "m.safetensors").read_bytes()).hexdigest() == moved["sha256"]
    assert murmur("model", "rollback", "line", "production", "--data", data).code == 0
    assert json.loads(murmur(*pull).out)["run"] == first
    assert murmur("model", "rollback", "line", "production", "--data", data).code == 1  # there is no previous version
    assert "line@production is removed" in murmur("model", "unalias", "line", "production", "--data", data).out
    assert murmur(*pull).code == 1 and murmur("model", "unalias", "line", "production", "--data", data).code == 1
    told = json.loads(murmur("model", "history", "line", "--data", data, "--json").out)
    assert [(a["action"], a["version"]["run"]) for a in told] == [
        ("removed", first), ("rolled_back", first), ("promoted", second), ("promoted", first)
    ]  # fmt: skip
    assert "rolled back" in murmur("model", "history", "line", "--data", data).out
    unclear = murmur("model", "show", "line@0", "--data", data)
    assert unclear.code == 1 and f"{second}@0, {first}@0" in unclear.err
    assert json.loads(murmur("model", "show", "line", "--data", data, "--json").out)["run"] == second
    wrong = murmur("model", "promote", first, "--as", "37", "--data", data)
    assert wrong.code == 1 and "starts with a letter" in wrong.err
    for id in (first, second):
        murmur("run", "stop", id, "--data", data)


@pytest.mark.release
def test_a_promotion_warns_if_other_sites_measured_the_version(data: Path, run: str, tmp_path: Path):
    (tmp_path / "recipe.toml").write_text(RECIPE.replace('name = "t"', 'name = "sites"'))
    start = ("run", "start", tmp_path / "recipe.toml", "--task", f"{tmp_path / 'task.py'}:Line", "--data", data)
    runs, warnings = list[str](), list[str]()
    for sites in ("abcd", "abcd", "abc"):
        runs.append(json.loads(murmur(*start, "--json").out)["id"])
        with closing(sqlite3.connect(data / "murmur.db")) as db, db:
            insert = "INSERT INTO metric (run, version, name, value, count, sites) VALUES (?, 0, 'loss', 1, 9, ?)"
            db.execute(insert, (runs[-1], json.dumps([*sites])))
            columns = "run, name, version, value, best_version, best"
            db.execute(f"INSERT INTO result ({columns}) VALUES (?, 'loss', 0, 1, 0, 1)", runs[-1:])
        warnings.append(murmur("model", "promote", f"{runs[-1]}@0", "--as", "production", "--data", data).err.strip())
    assert warnings[:2] == ["", ""]
    assert warnings[2].startswith(f"Its run has measured it at a, b, c, and {runs[1]}@0 was measured at a, b, c, d.")


def test_a_retention_rule_is_tried_set_and_removed(data: Path):
    def retention(*options: str) -> object:
        return json.loads(murmur("model", "retention", *options, "--data", data, "--json").out)

    assert retention("--days", "7", "--dry-run") == {"versions": 0, "bytes": 0} and retention() == []
    retention("--days", "7", "--every", "0")
    assert retention() == [{"model": None, "every": 0, "days": 7}]
    assert retention("--remove") == []
    assert murmur("model", "retention", "--every", "5", "--data", data).code == 2


def test_a_card_is_printed_or_written(data: Path, run: str, tmp_path: Path):
    printed = murmur("model", "card", f"{run}@0", "--license", "mit", "--data", data)
    assert printed.code == 0 and printed.out.startswith("---\nlicense: mit\n")
    assert murmur("model", "card", f"{run}@0", "--out", tmp_path / "README.md", "--data", data).code == 0
    assert "license: unknown\n" in (tmp_path / "README.md").read_text()
    wrong = murmur("model", "card", run, "--license", "no licence", "--data", data)
    assert wrong.code == 1 and "apache-2.0" in wrong.err


def test_manifests_are_fetched_by_those_who_may_read_them(data: Path, run: str, tmp_path: Path):
    out = ("--out", tmp_path / "manifests")
    fetched = murmur("audit", "fetch", run, "--data", data, *out)
    assert (fetched.code, fetched.out) == (0, f"no round of {run} has a manifest yet\n") and not out[1].exists()
    assert murmur("audit", "fetch", "none", "--data", data, *out).code == 1
    join = json.loads(murmur("coordinator", "invite", "outsider", "--data", data, "--json").out)["join"]
    murmur("client", "enroll", join, "--name", "outsider", "--dir", tmp_path / "outsider")
    murmur("coordinator", "approve", "outsider", "--data", data)
    refused = murmur("audit", "fetch", run, "--dir", tmp_path / "outsider", *out)
    murmur("coordinator", "revoke", "outsider", "--data", data)  # an active client without the task blocks later runs
    assert refused.code == 4 and "not selected for this run" in refused.err


@pytest.mark.release
def test_models_are_in_the_folder_set_by_blobs(tmp_path: Path):
    (tmp_path / "task.py").write_text(TASK)
    (tmp_path / "recipe.toml").write_text(RECIPE)
    data, blobs = tmp_path / "data", tmp_path / "elsewhere"
    serve = ("coordinator", "serve", "--data", str(data), "--blobs", str(blobs), "--port", "0", "--insecure-http")
    with running(*serve, log=tmp_path / "log"):
        wait_until((data / "operator.json").exists, 30, "the coordinator", log=tmp_path / "log")
        start = ("run", "start", tmp_path / "recipe.toml", "--task", f"{tmp_path / 'task.py'}:Line", "--data", data)
        assert murmur(*start).code == 0
    assert len([p for p in (blobs / "sha256").rglob("*") if p.is_file()]) == 1 and not (data / "blobs").exists()


def test_the_help_of_serve_gives_the_defaults():
    said = " ".join(murmur("coordinator", "serve", "--help").out.split())
    assert "s3://bucket/prefix" in said and "[default: 8443]" in said


def test_an_unknown_setting_is_refused_by_name(data: Path, tmp_path: Path):
    (tmp_path / "recipe.toml").write_text(RECIPE + "[train]\nlearning_rate = 1\n")
    done = murmur("run", "start", tmp_path / "recipe.toml", "--task", "x:Y", "--data", data)
    assert done.code == 1 and "train.learning_rate" in done.err


def test_secure_aggregation_of_two_is_refused_when_the_run_is_submitted(data: Path, tmp_path: Path):
    (tmp_path / "recipe.toml").write_text(RECIPE.replace("min = 3", "min = 2"))
    done = murmur("run", "start", tmp_path / "recipe.toml", "--task", "x:Y", "--data", data)
    assert done.code == 1 and "3 or more" in done.err


def test_a_coordinator_that_is_not_there_is_exit_code_four(tmp_path: Path):
    away = {"MURMUR_URL": "http://127.0.0.1:9", "MURMUR_TOKEN": "x" * 20}
    done = murmur("run", "list", environment=away)
    assert done.code == 4 and "cannot be reached" in done.err


def test_a_wrong_token_is_exit_code_four(data: Path):
    url = json.loads((data / "operator.json").read_text())["url"]
    done = murmur("run", "list", environment={"MURMUR_URL": url, "MURMUR_TOKEN": "wrong"})
    assert done.code == 4 and "create another one with `murmur coordinator token`" in done.err
    nowhere = murmur("run", "list", environment={"MURMUR_URL": url, "MURMUR_TOKEN": "wrong", "MURMUR_CA": "none.pem"})
    assert nowhere.code == 1 and "the certificates in none.pem: No such file" in nowhere.err


def test_no_coordinator_in_the_folder_says_what_to_give(tmp_path: Path):
    done = murmur("run", "list", "--data", tmp_path)
    assert done.code == 1 and "MURMUR_URL" in done.err


def test_a_token_made_by_the_operator_acts_for_its_account(data: Path):
    url = json.loads((data / "operator.json").read_text())["url"]
    token = murmur("coordinator", "token", "admin", "--data", data).out.strip()
    assert murmur("run", "list", environment={"MURMUR_URL": url, "MURMUR_TOKEN": token}).code == 0


def test_the_operators_file_is_readable_by_its_owner_only(data: Path):
    assert (data / "operator.json").stat().st_mode & 0o777 == 0o600


def test_wrong_usage_is_exit_code_two():
    assert murmur("run", "start").code == 2
    assert murmur("demo", "--strategy", "fedsgd").code == 2


def test_plain_http_is_refused_off_loopback(tmp_path: Path):
    done = murmur("coordinator", "serve", "--data", tmp_path, "--host", "0.0.0.0", "--insecure-http")
    assert done.code == 1 and "only on loopback" in done.err


def test_settings_come_from_the_environment_and_flags_override_them(monkeypatch: pytest.MonkeyPatch):
    from murmur.coordinator.settings import Settings

    monkeypatch.setenv("MURMUR_PORT", "9000")
    monkeypatch.setenv("MURMUR_HOST", "::1")
    settings = Settings.model_validate({"port": 9001})
    assert (settings.host, settings.port) == ("::1", 9001)


def test_an_interrupted_simulation_prints_how_to_resume_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def cut(*_: object, store: Any, **__: object) -> None:
        store.id = "t-1"
        raise KeyboardInterrupt

    monkeypatch.setattr("murmur.simulation.simulate", cut)
    done = murmur("simulate", "json:dumps", "--data", tmp_path)
    assert (
        done.code == 130 and f"interrupted: continue with `murmur simulate --resume t-1 --data {tmp_path}`" in done.err
    )


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(
    ("changes", "masked"),
    [((), False), (("train.lr=0.1",), False), (("secure.ring_bits=24",), True), (("secure.on=true",), True)],
)
def test_a_changed_setting_of_a_simulation_turns_on_no_masks(changes: tuple[str, ...], masked: bool):
    federation = f"{ROOT / 'tests/simulation/tasks.py'}:federation"
    given = [argument for change in changes for argument in ("--set", change)]
    done = murmur("simulate", federation, "--clients", "3", "--rounds", "1", *given, "--no-store", "--json")
    assert json.loads(done.out)["recipe"]["secure"]["on"] is masked
