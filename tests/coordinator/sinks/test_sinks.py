"""Export of events: what sinks receive and write, and that a failing one has no other effect."""

import csv
import json
import os
import shutil
import signal
import socket
import subprocess
import threading
import time
import venv
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import httpx
import pytest

from murmur.coordinator.sinks import Follower, send_events
from murmur.coordinator.sinks.answers import check
from murmur.coordinator.sinks.files import CsvSink, JsonlSink
from murmur.coordinator.sinks.mlflow import MlflowSink
from murmur.coordinator.sinks.settings import MlflowSettings, WebhookSettings
from murmur.coordinator.sinks.tensorboard import TensorboardSink
from murmur.coordinator.sinks.webhook import MAX_EVENT_AGE_S, WebhookSink
from murmur.protocol.errors import BadRequest, Unavailable
from murmur.protocol.reasons import Why, reason_fields
from murmur.protocol.recipe import Recipe
from murmur.protocol.system.delivery import signature
from murmur.protocol.views import EventView, MetricPoint, RoundView, RunDetail, RunView, VersionView

from ...small_disk import small_disk
from ...waiting import slowness

AT = datetime(2026, 3, 2, 9, tzinfo=UTC)
PRIVACY = {"value": 4.0, "delta": 1e-5, "unit": "client", "accountant": "rdp", "budget": 5.0}


def event(id: int, kind: str, **data: Any) -> EventView:
    return EventView(id=id, at=AT + timedelta(seconds=id), run="r", kind=kind, data=data)


EVENTS = [
    event(1, "run", state="running", by="ada", name="heart"),
    event(2, "phase", round=1, attempt=1, state="selecting"),
    event(3, "client", client="va", state="dropped", round=1, attempt=1, reason="no contact for 60 s"),
    event(4, "phase", round=1, attempt=1, state="committed"),
    event(5, "model", version=1, sha256="ab" * 32, contributors=3, rounding=1e-7),
    event(6, "phase", round=2, attempt=1, state="committed"),  # the evaluation of version 1
    event(7, "run", state="finished"),
]


class Coordinator:
    """A run of one round and its evaluation, with the interface of `Service` and `Client`."""

    def events(self, after: int, run: str | None = None) -> list[EventView]:
        return [e for e in EVENTS if e.id > after]

    def run(self, id: str, /, **_: object) -> RunDetail:
        view = RunView.model_validate(
            {"id": "r", "name": "heart", "state": "finished", "recipe": Recipe(name="heart", task="t"), "round": 1}
            | {"rounds": 1, "version": 1, "created_at": AT, "finished_at": AT, "privacy": PRIVACY}
        )

        def closed(n: int, kind: str) -> RoundView:
            asked = [{"client": c, "state": "counted"} for c in "abcd"]
            return RoundView.model_validate(
                {"n": n, "kind": kind, "attempt": 1, "state": "committed", "opened_at": AT, "assignments": asked}
                | {"closed_at": AT + timedelta(seconds=7)}
            )

        points = [(0, "accuracy", 0.5), (1, "train_loss", 0.7123456789), (1, "accuracy", 0.75)]
        metrics = tuple(MetricPoint(version=v, name=n, value=x, count=10) for v, n, x in points)
        return RunDetail(run=view, current=None, rounds=(closed(1, "train"), closed(2, "evaluate")), metrics=metrics)

    def versions(self, run: str | None = None) -> list[VersionView]:
        given = {"run": "r", "run_name": "heart", "n": 1, "sha256": "ab" * 32, "bytes": 5, "parent": None}
        return [VersionView.model_validate(given | {"contributors": 3, "created_at": AT})]


def pull(sha256: str, to: Path) -> None:
    to.write_bytes(sha256[:5].encode())


# The metrics of round 1 of the run above, and of its evaluation.
NUMBERS = {
    ("0", "accuracy"): 0.5,
    ("1", "train_loss"): 0.7123456789,
    ("1", "round_s"): 7.0,
    ("1", "asked"): 4.0,
    ("1", "epsilon"): 4.0,
    ("1", "contributors"): 3.0,
    ("1", "rounding"): 1e-7,
    ("1", "accuracy"): 0.75,
}


def test_a_csv_file_has_each_number_once_after_repeated_events(tmp_path: Path):
    path = tmp_path / "a" / "runs.csv"
    for _ in range(2):
        sink = CsvSink(path)
        send_events(sink, Coordinator(), pull, EVENTS)
        sink.close()
    rows = [*csv.DictReader(path.read_text().splitlines())]
    assert {(r["version"], r["metric"]): float(r["value"]) for r in rows} == NUMBERS and len(rows) == len(NUMBERS)
    assert {(r["run"], r["name"]) for r in rows} == {("r", "heart")}
    at = {(r["version"], r["metric"]): datetime.fromisoformat(r["at"]) for r in rows}
    assert at["1", "round_s"] == at["1", "train_loss"] == at["0", "accuracy"] == EVENTS[3].at
    assert at["1", "accuracy"] == EVENTS[5].at


def test_a_privacy_that_was_read_later_is_not_an_earlier_rounds(tmp_path: Path):
    class Longer(Coordinator):
        def run(self, id: str, /, **_: object) -> RunDetail:
            found = super().run(id)
            rounds = (found.rounds[0], found.rounds[0].model_copy(update={"n": 2}))
            return found.model_copy(update={"run": found.run.model_copy(update={"round": 2}), "rounds": rounds})

    sink = CsvSink(tmp_path / "runs.csv")
    send_events(sink, Longer(), pull, EVENTS[:6])
    sink.close()
    rows = csv.DictReader((tmp_path / "runs.csv").read_text().splitlines())
    assert [r["version"] for r in rows if r["metric"] == "epsilon"] == ["2"]


def test_a_run_is_read_again_for_a_round_that_was_not_there_at_the_last_look(tmp_path: Path):
    class Growing(Coordinator):
        looks = 0

        def run(self, id: str, /, **_: object) -> RunDetail:
            self.looks += 1
            found = super().run(id)
            return found.model_copy(update={"rounds": found.rounds[: self.looks - 1]})

    source, sink = Growing(), CsvSink(tmp_path / "runs.csv")
    send_events(sink, source, pull, EVENTS[:6])
    sink.close()
    assert "round_s" in (tmp_path / "runs.csv").read_text() and source.looks == 3  # at the start, and for each round


def test_a_line_that_was_cut_by_a_kill_is_written_whole(tmp_path: Path):
    path = tmp_path / "events.jsonl"
    sink = JsonlSink(path)
    send_events(sink, Coordinator(), pull, EVENTS)
    whole = path.read_bytes()  # exported events are written before the sink is closed
    sink.close()
    path.write_bytes(whole[:-30])
    sink = JsonlSink(path)
    send_events(sink, Coordinator(), pull, EVENTS)
    sink.close()
    assert path.read_bytes() == whole
    assert [json.loads(line)["id"] for line in whole.splitlines()] == [1, 2, 3, 4, 5, 6, 7]
    assert EventView.model_validate_json(whole.splitlines()[2]) == EVENTS[2]


def numbers(path: Path) -> dict[tuple[str, str], float]:
    if path.suffix == ".csv":
        return {(r["version"], r["metric"]): float(r["value"]) for r in csv.DictReader(path.read_text().splitlines())}
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    read = accumulator.EventAccumulator(str(path / "r"))
    read.Reload()
    return {(str(e.step), name): e.value for name in read.Tags()["scalars"] for e in read.Scalars(name)}


@pytest.mark.parametrize("name", ["runs.csv", "events.jsonl", "tensorboard"])
def test_a_full_disk_costs_no_line(tmp_path: Path, name: str):
    kinds = {"runs.csv": CsvSink, "events.jsonl": JsonlSink, "tensorboard": TensorboardSink}
    with small_disk(tmp_path / "small", "64k") as small:
        sink, filler = kinds[name](small / name), small / "filler"
        for full in (True, True, False):
            if full:
                with pytest.raises(OSError, match="No space left"), filler.open("ab", buffering=0) as file:
                    while file.write(bytes(4096)):
                        pass
                with pytest.raises(OSError, match="No space left"):
                    send_events(sink, Coordinator(), pull, EVENTS)
            else:
                filler.unlink()
                send_events(sink, Coordinator(), pull, EVENTS)
        if name == "events.jsonl":
            lines = (small / name).read_text().splitlines()
            assert [json.loads(line)["id"] for line in lines] == [1, 2, 3, 4, 5, 6, 7]
        else:
            assert numbers(small / name) == pytest.approx(NUMBERS)


@pytest.mark.parametrize("name", ["runs.csv", "events.jsonl", "tensorboard"])
def test_after_a_rotation_the_new_file_gets_the_new_lines(tmp_path: Path, name: str):
    kinds = {"runs.csv": CsvSink, "events.jsonl": JsonlSink, "tensorboard": TensorboardSink}
    path, old = tmp_path / name, tmp_path / f"old-{name}"
    sink = kinds[name](path)
    send_events(sink, Coordinator(), pull, EVENTS[:5])
    path.rename(old)
    send_events(sink, Coordinator(), pull, EVENTS[5:])
    if name == "events.jsonl":
        ids = [[json.loads(line)["id"] for line in file.read_text().splitlines()] for file in (old, path)]
        assert ids == [[1, 2, 3, 4, 5], [6, 7]]
    else:
        assert numbers(path) == {("1", "accuracy"): 0.75}
        assert numbers(old).keys() | numbers(path).keys() == NUMBERS.keys()


def test_tensorboards_own_reader_finds_each_number_once_after_repeated_events(tmp_path: Path):
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    for _ in range(2):
        sink = TensorboardSink(tmp_path)
        send_events(sink, Coordinator(), pull, EVENTS)
        sink.close()
    assert len([*(tmp_path / "r").iterdir()]) == 2
    read = accumulator.EventAccumulator(str(tmp_path / "r"))
    read.Reload()
    found = [((str(e.step), name), e.value) for name in read.Tags()["scalars"] for e in read.Scalars(name)]
    assert dict(found) == pytest.approx(NUMBERS) and len(found) == len(NUMBERS)
    (walltime,) = [e.wall_time for e in read.Scalars("round_s")]
    assert walltime == EVENTS[3].at.timestamp()
    text = read.Tensors("recipe/text_summary")[-1]
    assert b'"task": "t"' in text.tensor_proto.string_val[0] and text.wall_time == AT.timestamp()


def test_tensorboards_files_are_complete_during_the_run_and_closed(tmp_path: Path):
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    sink = TensorboardSink(tmp_path)

    def still_open() -> int:
        return sum(Path(f"/proc/self/fd/{fd}").resolve().is_relative_to(tmp_path) for fd in os.listdir("/proc/self/fd"))

    for _ in range(2):  # the second time, everything is exported again
        send_events(sink, Coordinator(), pull, EVENTS[:4])
        read = accumulator.EventAccumulator(str(tmp_path / "r"))
        read.Reload()
        assert [e.value for e in read.Scalars("round_s")] == [7.0] and still_open() == 0


class Mlflow:
    """A fake tracking server; received data is in `batches`, `files` and `models`."""

    def __init__(self, artifacts: str = "mlflow-artifacts:/7/abc/artifacts") -> None:
        self.artifacts = artifacts
        self.runs: list[dict[str, Any]] = []
        self.params: dict[str, str] = {}
        self.metrics: dict[tuple[str, str], float] = {}
        self.files: dict[str, bytes] = {}
        self.models: list[dict[str, Any]] = []
        self.status, self.times, self.tokens, self.made = "", set[int](), set[str | None](), 0

    def __call__(self, request: httpx.Request) -> httpx.Response:
        self.tokens.add(request.headers.get("authorization"))
        path = request.url.path.removeprefix("/api/2.0/").removeprefix("mlflow/")
        if path.startswith("mlflow-artifacts/"):
            self.files[path] = request.read()
            return httpx.Response(200, json={})
        body = json.loads(request.read() or b"{}")
        if path == "experiments/get-by-name":
            return httpx.Response(404, json={"error_code": "RESOURCE_DOES_NOT_EXIST"})
        return httpx.Response(200, json=self.answer(path, body))

    def answer(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        found: dict[str, Any] = {}
        match path:
            case "experiments/create":
                found = {"experiment_id": "7"}
            case "runs/search":
                found = {"runs": self.runs}
            case "runs/create":
                self.made += 1
                self.runs = [{"info": {"run_id": "abc", "artifact_uri": self.artifacts}, "tags": body["tags"]}]
                found = {"run": self.runs[0]}
            case "runs/get":
                found = {"run": self.runs[0]}
            case "runs/log-batch":
                assert len(body.get("params", ())) <= 100 and len(body.get("metrics", ())) <= 1000  # a server's limits
                assert all(len(p["value"]) <= 500 for p in body.get("params", ()))
                self.times |= {m["timestamp"] for m in body.get("metrics", ())}
                self.params |= {p["key"]: p["value"] for p in body.get("params", ())}
                self.metrics |= {(str(m["step"]), m["key"]): m["value"] for m in body.get("metrics", ())}
            case "runs/update":
                self.status = body["status"]
            case "model-versions/search":
                found = {"model_versions": self.models}
            case "model-versions/create":
                self.models.append(body)
            case _:
                pass
        return found


def test_mlflow_has_one_run_with_settings_metrics_and_model_after_repeated_events():
    server = Mlflow()
    for _ in range(2):
        settings = MlflowSettings(kind="mlflow", url="http://mlflow")
        sink = MlflowSink(settings, transport=httpx.MockTransport(server))
        send_events(sink, Coordinator(), pull, EVENTS)
        sink.close()
    assert server.runs[0]["tags"][0] == {"key": "murmur.run", "value": "r"} and server.made == 1
    assert server.params["train.lr"] == "0.01" and server.params["strategy.name"] == "fedavg"
    assert server.metrics == NUMBERS and server.status == "FINISHED"
    assert server.times == {round(EVENTS[at].at.timestamp() * 1000) for at in (3, 4, 5)} and server.tokens == {None}
    assert server.files == {"mlflow-artifacts/artifacts/7/abc/artifacts/model/model.safetensors": b"ababa"}
    (model,) = server.models
    assert model["name"] == "heart" and model["source"] == "mlflow-artifacts:/7/abc/artifacts/model"


@pytest.mark.parametrize(("state", "models", "status"), [("stopped", True, "KILLED"), ("finished", False, "FINISHED")])
def test_mlflow_is_given_no_model_of_a_run_that_did_not_finish_or_where_none_is_wanted(
    state: str, models: bool, status: str
):
    server = Mlflow()
    settings = MlflowSettings(kind="mlflow", url="http://mlflow", token="secret", models=models)
    sink = MlflowSink(settings, transport=httpx.MockTransport(server))
    run = Coordinator().run("r").run
    wide = run.recipe.train.model_copy(update={"optimizer_options": {f"o{n}": float(n) for n in range(100)}})
    long = {"train": wide, "metrics": tuple(f"metric_{n}" for n in range(60))}
    run = run.model_copy(update={"state": state, "recipe": run.recipe.model_copy(update=long)})
    sink.began(run)
    sink.ended(run, Coordinator().versions()[0], lambda to: pull("ab" * 32, to))
    assert (server.status, server.files, server.models) == (status, {}, [])
    assert server.params["train.optimizer_options.o99"] == "99.0" and server.tokens == {"Bearer secret"}


def mlflow_sink(server: Callable[[httpx.Request], httpx.Response]) -> MlflowSink:
    return MlflowSink(MlflowSettings(kind="mlflow", url="http://mlflow"), transport=httpx.MockTransport(server))


@pytest.mark.parametrize(
    "root", ["mlflow-artifacts:", "mlflow-artifacts://mlflow", "http://mlflow/api/2.0/mlflow-artifacts/artifacts"]
)
def test_the_model_goes_to_the_run_s_artifact_location(root: str):
    server = Mlflow(f"{root}/team no. 1/abc/artifacts")
    assert send_events(mlflow_sink(server), Coordinator(), pull, EVENTS) == []
    assert [*server.files] == ["mlflow-artifacts/artifacts/team no. 1/abc/artifacts/model/model.safetensors"]
    assert server.models[0]["source"] == f"{server.artifacts}/model"


@pytest.mark.parametrize("location", ["/srv/abc", "s3://bucket/abc", "mlflow-artifacts://other.example/abc"])
def test_a_model_that_mlflow_s_server_cannot_take_is_left_out_with_a_note(location: str):
    server, notes = Mlflow(location), list[str]()
    assert send_events(mlflow_sink(server), Coordinator(), pull, EVENTS, note=notes.append) == []
    assert (server.status, server.metrics, server.files, server.models) == ("FINISHED", NUMBERS, {}, [])
    assert len(notes) == 1 and location in notes[0] and "--serve-artifacts" in notes[0]
    assert send_events(mlflow_sink(server), Coordinator(), pull, EVENTS) == [f"event 7: {notes[0]}"]  # for the overview


def test_more_metrics_than_mlflow_takes_at_once_all_arrive():
    server = Mlflow()
    mlflow_sink(server).measured(Coordinator().run("r").run, 1, AT, {f"m{n}": n for n in range(2001)})
    assert server.metrics == {("1", f"m{n}"): n for n in range(2001)}


def test_an_experiment_that_mlflow_refuses_is_not_a_fault_of_an_event():
    def refuse(request: httpx.Request) -> httpx.Response:
        return httpx.Response(400, json={"error_code": "INVALID_PARAMETER_VALUE"})

    sink = MlflowSink(MlflowSettings(kind="mlflow", url="http://mlflow"), transport=httpx.MockTransport(refuse))
    with pytest.raises(Unavailable, match=r"MLflow answered 400: .*INVALID_PARAMETER_VALUE"):
        sink.began(Coordinator().run("r").run)


def test_an_event_that_mlflow_rejects_is_skipped_and_the_others_are_not():
    server = Mlflow()

    def refuse(request: httpx.Request) -> httpx.Response:
        rejected = b'"step":0' in request.read()
        return httpx.Response(400, json={"message": "no such step"}) if rejected else server(request)

    sink = MlflowSink(MlflowSettings(kind="mlflow", url="http://mlflow"), transport=httpx.MockTransport(refuse))
    assert send_events(sink, Coordinator(), pull, EVENTS) == [
        'event 4: MLflow answered 400: {"message":"no such step"}'
    ]
    assert server.status == "FINISHED" and server.metrics["1", "accuracy"] == 0.75


def test_numbers_that_are_none_reach_mlflow():
    server = Mlflow()
    sink = MlflowSink(MlflowSettings(kind="mlflow", url="http://mlflow"), transport=httpx.MockTransport(server))
    sink.measured(Coordinator().run("r").run, 1, AT, {"a": float("nan"), "b": float("-inf")})
    assert server.metrics == {("1", "a"): "NaN", ("1", "b"): "-Infinity"}


def test_the_password_in_mlflow_s_address_is_not_shown(caplog: pytest.LogCaptureFixture, tmp_path: Path):
    def away(request: httpx.Request) -> httpx.Response:
        assert request.headers["Authorization"].startswith("Basic ")
        raise httpx.ConnectError("Connection refused", request=request)

    settings = MlflowSettings(kind="mlflow", url="http://anna:s3cret@mlflow:5000/base")
    said: list[str] = []
    opened = {"mlflow": lambda: MlflowSink(settings, transport=httpx.MockTransport(away))}
    Follower(Coordinator(), pull, tmp_path, opened, lambda sink, why: said.append(why)).export_new_events()
    assert said == ["MLflow at http://mlflow:5000/base cannot be reached: Connection refused"]
    assert not [r for r in caplog.records if r.name.startswith("murmur") and "s3cret" in str(vars(r))]


def test_a_404_that_is_not_mlflows_own_is_not_a_missing_experiment():
    def astray(request: httpx.Request) -> httpx.Response:
        return httpx.Response(404, text="no such page") if "get-by-name" in request.url.path else Mlflow()(request)

    sink = MlflowSink(MlflowSettings(kind="mlflow", url="http://mlflow"), transport=httpx.MockTransport(astray))
    with pytest.raises(Unavailable, match="MLflow answered 404: no such page"):
        sink.began(Coordinator().run("r").run)


@pytest.fixture(scope="session")
def mlflow_command(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Installs MLflow, unless it is on the PATH or MURMUR_TEST_MLFLOW names its command."""
    tmp_path = tmp_path_factory.mktemp("mlflow")
    command = os.environ.get("MURMUR_TEST_MLFLOW") or shutil.which("mlflow")
    if command is None:
        venv.create(tmp_path / "venv", with_pip=True)
        install = [tmp_path / "venv/bin/pip", "install", "--quiet", "--disable-pip-version-check", "mlflow==3.17.2"]
        tried = subprocess.run(install, capture_output=True, text=True, timeout=1200)
        if tried.returncode:
            pytest.skip(f"mlflow is not installed, and pip cannot install it: {tried.stderr.strip()[-300:]}")
        command = str(tmp_path / "venv/bin/mlflow")
    return command


@pytest.fixture
def mlflow(tmp_path: Path, mlflow_command: str) -> Iterator[str]:
    """The address of a real tracking server."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    stores = ("--backend-store-uri", f"sqlite:///{tmp_path}/ml.db", "--artifacts-destination", str(tmp_path / "art"))
    where = ("server", "--host", "127.0.0.1", "--port", str(port), "--workers", "1", *stores)
    clean = {k: v for k, v in os.environ.items() if not k.startswith("PYTHON")}
    with (tmp_path / "log").open("wb") as log:
        server = subprocess.Popen([mlflow_command, *where], stdout=log, stderr=log, env=clean, start_new_session=True)
    try:
        began = time.monotonic()
        while True:
            waited = time.monotonic() - began  # on a small machine, it takes nearly a minute to start
            assert server.poll() is None and waited < 150 * slowness(), (tmp_path / "log").read_text()
            try:
                if httpx.get(f"http://127.0.0.1:{port}/health").is_success:
                    break
            except httpx.TransportError:
                time.sleep(0.5)
        yield f"http://127.0.0.1:{port}"
    finally:
        os.killpg(server.pid, signal.SIGKILL)
        server.wait()


@pytest.mark.release
@pytest.mark.parametrize("what", ["run", "experiment"])
def test_what_was_deleted_in_a_real_mlflow_is_there_again_with_the_next_event(mlflow: str, what: str):
    def ask(path: str, **body: Any) -> dict[str, Any]:
        return httpx.post(f"{mlflow}/api/2.0/mlflow/{path}", json=body, timeout=60).raise_for_status().json()

    sink = MlflowSink(MlflowSettings(kind="mlflow", url=mlflow, models=False))
    send_events(sink, Coordinator(), pull, EVENTS[:4])
    (run,) = ask("runs/search", experiment_ids=["1"])["runs"]
    ask(f"{what}s/delete", **({"run_id": run["info"]["run_id"]} if what == "run" else {"experiment_id": "1"}))
    assert ask("runs/search", experiment_ids=["1"]) == {}
    assert send_events(sink, Coordinator(), pull, EVENTS[4:]) == []
    sink.close()
    (run,) = ask("runs/search", experiment_ids=["1"])["runs"]
    assert run["info"]["status"] == "FINISHED"
    assert {m["key"] for m in run["data"]["metrics"]} == {metric for _, metric in NUMBERS}


@pytest.mark.release
def test_a_real_mlflow_server_has_the_run_its_numbers_and_its_model(mlflow: str, tmp_path: Path):
    for _ in range(2):
        sink = MlflowSink(MlflowSettings(kind="mlflow", url=mlflow))
        send_events(sink, Coordinator(), pull, EVENTS)
        sink.close()
    found = httpx.post(f"{mlflow}/api/2.0/mlflow/runs/search", json={"experiment_ids": ["1"]}).json()
    (run,) = found["runs"]
    assert run["info"]["status"] == "FINISHED"
    newest = {(str(m["step"]), m["key"]): m["value"] for m in run["data"]["metrics"]}
    assert newest == {key: value for key, value in NUMBERS.items() if key != ("0", "accuracy")}  # the last one of each
    models = httpx.get(f"{mlflow}/api/2.0/mlflow/registered-models/search").json()["registered_models"]
    assert [(m["name"], len(m["latest_versions"])) for m in models] == [("heart", 1)]
    (file,) = (tmp_path / "art").rglob("model.safetensors")
    assert file.read_bytes() == b"ababa"


@pytest.mark.release
def test_a_real_mlflow_server_with_other_artifact_locations_and_many_metrics(mlflow: str, tmp_path: Path):
    for name, location, left_out in (("served", "mlflow-artifacts:/team a", 0), ("local", str(tmp_path / "own"), 1)):
        experiment = {"name": name, "artifact_location": location}
        httpx.post(f"{mlflow}/api/2.0/mlflow/experiments/create", json=experiment, timeout=60).raise_for_status()
        sink, notes = MlflowSink(MlflowSettings(kind="mlflow", url=mlflow, experiment=name)), list[str]()
        assert send_events(sink, Coordinator(), pull, EVENTS, note=notes.append) == [] and len(notes) == left_out
        sink.measured(Coordinator().run("r").run, 1, AT, {f"m{n}": n for n in range(1001)})
        sink.close()
    (file,) = tmp_path.rglob("model.safetensors")
    assert file.is_relative_to(tmp_path / "art" / "team a")


def webhook(
    level: Any = "warn", *, secret: str = "", later_s: float = 0.0, answer: Callable[[int], int] = lambda n: 204
) -> tuple[WebhookSink, list[httpx.Request]]:
    """A webhook `later_s` after the events, and its messages. answer: the status for the n-th message."""
    heard: list[httpx.Request] = []

    def hear(request: httpx.Request) -> httpx.Response:
        heard.append(request)
        return httpx.Response(answer(len(heard)))

    settings = WebhookSettings(kind="webhook", url="http://chat", level=level, secret=secret)
    wire = httpx.MockTransport(hear)
    return WebhookSink(settings, transport=wire, now=lambda: AT.timestamp() + later_s), heard


@pytest.mark.parametrize(("level", "told"), [("bad", 1), ("warn", 2), ("all", 8)])
def test_a_webhook_receives_events_that_need_attention(level: Any, told: int):
    sink, heard = webhook(level)
    send_events(sink, Coordinator(), pull, EVENTS)
    said = [json.loads(request.read()) for request in heard]
    dropped = next(h for h in said if h["level"] == "bad")
    assert dropped["text"] == "r: va dropped out of round 1: no contact for 60 s" and dropped["run"] == "r"
    if level != "bad":  # 4.0 of a budget of 5 is 80 %
        assert any("has used most of its privacy budget" in h["text"] for h in said)
    assert len(heard) == told


@pytest.mark.parametrize("first", [0, 3])  # the first event that this process exports
def test_a_webhook_knows_the_final_evaluation(first: int):
    sink, heard = webhook("all")
    run = Coordinator().run("r").run
    sink.measured(run, 1, AT, {}) if first else sink.began(run)
    sink.event(EVENTS[5])
    assert json.loads(heard[-1].read())["text"].startswith("r: Final evaluation")


@pytest.mark.parametrize(("spent", "told"), [(3.9, 0), (4.0, 1), (None, 1)])
def test_a_webhook_is_notified_once_of_four_fifths_of_a_budget(spent: float | None, told: int):
    sink, heard = webhook()
    run = Coordinator().run("r").run
    privacy = run.privacy.model_copy(update={"value": spent}) if run.privacy else None
    for version in (1, 2):
        sink.measured(run.model_copy(update={"privacy": privacy}), version, AT, {})
    assert len(heard) == told


@pytest.mark.parametrize(
    ("format", "kind", "body"),
    [
        (
            "chat",
            "application/json",
            b'{"text": "r: va \\u2039!here\\u203a dropped out of round 1: silent"}',
        ),
        ("text", "text/plain; charset=utf-8", b"r: va <!here> dropped out of round 1: silent"),
    ],
)
def test_a_chat_tool_gets_the_text_alone_and_no_mentions(format: Any, kind: str, body: bytes):
    heard: list[httpx.Request] = []
    wire = httpx.MockTransport(lambda request: heard.append(request) or httpx.Response(200))
    settings = WebhookSettings(kind="webhook", url="http://chat", format=format)
    sink = WebhookSink(settings, transport=wire, now=AT.timestamp)
    facts = {"client": "va <!here>", "state": "dropped", "round": 1, "attempt": 1, "reason": "silent"}
    sink.event(event(3, "client", **facts))
    assert [(request.headers["content-type"], request.read()) for request in heard] == [(kind, body)]


def test_a_message_that_a_webhook_rejects_is_skipped():
    sink, heard = webhook("all", answer=lambda n: 400 if n == 2 else 204)
    assert send_events(sink, Coordinator(), pull, EVENTS) == ["event 2: the webhook answered 400"]
    assert [request.headers["webhook-id"] for request in heard][:3] == ["event-1", "event-2", "event-3"]


@pytest.mark.parametrize(
    ("status", "headers", "wait_s"),
    [
        (429, {"Retry-After": "120"}, 120),
        (503, {"Retry-After": "Fri, 31 Dec 9999 23:59:59 GMT"}, 86_400),
        (503, {"Retry-After": "Wed, 21 Oct 2015 07:28:00 GMT"}, 0),
        (500, {"Retry-After": "soon"}, 0),
        (410, {}, float("inf")),
    ],
)
def test_a_tracker_says_when_it_may_be_tried_again(status: int, headers: dict[str, str], wait_s: float, tmp_path: Path):
    answered = httpx.Response(status, headers=headers, text="<html>", request=httpx.Request("POST", "http://chat"))
    with pytest.raises(Unavailable, match=f"chat answered {status}") as refused:
        check(answered, "chat")
    assert refused.value.facts["retry_after_s"] == wait_s
    tries: list[float] = []

    class Waiting(Breaking):
        def event(self, event: EventView) -> None:
            tries.append(now)
            raise refused.value

    follower = Follower(Coordinator(), pull, tmp_path, {"a": Waiting})
    for now in (0.0, wait_s - 1, max(2.0, wait_s)):
        if now < float("inf"):
            follower.export_new_events(now)
    expected_tries = [0.0] if wait_s == float("inf") else [0.0, max(2.0, wait_s)]
    assert tries == expected_tries


def test_an_unreachable_webhook_is_notified_again():
    def refuse(n: int) -> int:
        raise httpx.ConnectError("refused")

    for answer in (lambda n: 500, refuse):
        sink, _ = webhook("all", answer=answer)
        with pytest.raises(Unavailable, match=r"the webhook (answered 500|cannot be reached: refused)"):
            sink.event(EVENTS[2])


def test_a_webhook_receives_no_event_twice_when_a_later_one_was_refused():
    sink, heard = webhook("all", answer=lambda n: 500 if n == 3 else 200)
    with pytest.raises(Unavailable):
        send_events(sink, Coordinator(), pull, EVENTS[:3])
    send_events(sink, Coordinator(), pull, EVENTS[:3])
    assert [r.headers["webhook-id"] for r in heard] == ["event-1", "event-2", "event-3", "event-3"]


def test_a_webhook_receives_once_that_a_client_refuses_a_run():
    sink, heard = webhook()
    refusal = Why.SITE_REFUSED(refusal="policy_dp", why="no noise")
    for n, reason in enumerate((refusal, "no contact for 60 s") * 2, 1):
        sink.event(event(n, "client", client="va", state="failed", round=n, attempt=1, **reason_fields(reason)))
    assert [r.headers["webhook-id"] for r in heard] == ["event-1", "event-2", "event-4"]


def test_a_webhook_does_not_get_alerts_after_three_days():
    for later_s, told in ((MAX_EVENT_AGE_S, 1), (MAX_EVENT_AGE_S + 10, 0)):
        sink, heard = webhook("all", later_s=later_s)
        sink.event(EVENTS[0])
        assert len(heard) == told


def test_a_webhook_is_signed_as_its_receiver_checks_it():
    # the example in the libraries of Standard Webhooks
    secret, id = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", "msg_p5jXN8AQM9LWM0D4loKWxJek"
    known = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="
    assert signature(secret, id, "1614265330", b'{"test": 2432232314}') == known

    both: list[httpx.Request] = []
    for given in (secret, ""):
        sink, heard = webhook("all", secret=given)
        sink.event(EVENTS[0])
        both += heard
    signed, plain = both
    told = signed.headers["webhook-id"], signed.headers["webhook-timestamp"]
    assert told == ("event-1", str(int(AT.timestamp())))
    assert signed.headers["webhook-signature"] == signature(secret, *told, signed.read())
    assert "webhook-signature" not in plain.headers
    for wrong in (secret.removeprefix("whsec_"), secret[:-4], f"{secret}x"):
        with pytest.raises(ValueError, match="24 bytes or more are needed"):
            WebhookSettings(kind="webhook", url="http://chat", secret=wrong)


class Breaking:
    """A sink that fails until it is fixed."""

    def __init__(self) -> None:
        self.whole, self.closed, self.heard = False, False, list[int]()
        self.failures = 0

    def event(self, event: EventView) -> None:
        if event.id == 4 and not self.whole:
            self.failures += 1
            raise Unavailable("the server is away", unreachable=True)
        self.heard.append(event.id)

    def began(self, run: RunView) -> None: ...
    def measured(self, run: RunView, version: int, at: datetime, values: Mapping[str, float]) -> None: ...
    def ended(self, run: RunView, version: VersionView, model: Callable[[Path], None]) -> None: ...
    def flush(self) -> None: ...
    def close(self) -> None:
        self.closed = True


@pytest.fixture
def sink() -> Iterator[Breaking]:
    yield Breaking()


def test_events_for_a_failing_sink_are_retried_less_and_less_often(
    sink: Breaking, tmp_path: Path, caplog: pytest.LogCaptureFixture
):
    caplog.set_level("INFO")
    other = Breaking()
    other.whole = True
    said: list[tuple[str, str]] = []
    sinks = {"a": lambda: sink, "b": lambda: other}
    follower = Follower(Coordinator(), pull, tmp_path, sinks, lambda name, why: said.append((name, why)))
    for now in (0.0, 1.0, 2.0, 3.0, 4.0, 6.0):  # tried at 0, 2 (= 2 s later) and 6 (= 4 s later)
        follower.export_new_events(now)
    assert sink.heard == [1, 2, 3] * 3 and other.heard == [1, 2, 3, 4, 5, 6, 7]
    assert [r.message for r in caplog.records] == ["tracker failed, retrying"]
    sink.whole, sink.heard = True, []
    follower.export_new_events(100.0)
    follower.export_new_events(101.0)
    assert sink.heard == [1, 2, 3, 4, 5, 6, 7]
    assert [r.message for r in caplog.records[1:]] == ["a sink takes events again"]  # once
    assert said == [("a", "the server is away"), ("a", "")]


def test_a_sink_that_fails_for_long_is_tried_every_minute(sink: Breaking, tmp_path: Path):
    said: list[str] = []
    follower = Follower(Coordinator(), pull, tmp_path, {"a": lambda: sink}, lambda name, why: said.append(why))
    for now in range(0, 1000, 2):
        follower.export_new_events(float(now))
    # at 0, 2, 6, 14, 30 and 62 s, and then each minute until 962 s; later events wait for a server that is away
    assert sink.failures == 6 + 15 and max(sink.heard) == 3
    assert len(said) == 1
    for now in range(1000, 4000, 2):
        follower.export_new_events(float(now))
    assert len(said) == 2  # an hour later


def test_a_sink_that_has_failed_for_a_day_is_still_tried(sink: Breaking, tmp_path: Path):
    follower = Follower(Coordinator(), pull, tmp_path, {"a": lambda: sink})
    for minute in range(1440):
        follower.export_new_events(60.0 * minute)
    sink.whole = True
    follower.export_new_events(86_400.0)
    assert sink.failures == 1440 and sink.heard[-1] == 7


def test_an_event_that_keeps_failing_waits_while_later_ones_are_sent(tmp_path: Path):
    failing, accepted, reasons = {"event-3", "event-5"}, list[str](), list[str]()

    def server(request: httpx.Request) -> httpx.Response:
        if request.headers["webhook-id"] in failing:
            return httpx.Response(503)
        accepted.append(request.headers["webhook-id"])
        return httpx.Response(204)

    def follow(until_s: int) -> list[int]:
        """The events accepted during one life of the coordinator."""
        accepted.clear()
        settings = WebhookSettings(kind="webhook", url="http://chat", level="all")
        sinks = {"a": lambda: WebhookSink(settings, transport=httpx.MockTransport(server), now=AT.timestamp)}
        follower = Follower(Coordinator(), pull, tmp_path, sinks, lambda name, why: reasons.append(why))
        for now in range(0, until_s, 20):
            follower.export_new_events(float(now))
        return [int(id.removeprefix("event-")) for id in accepted if id.startswith("event-")]

    assert follow(600) == [1, 2, 4, 6, 7]
    assert reasons[-1] == "the webhook answered 503. Event 3 is retried, and later events no longer wait for it"
    failing.remove("event-5")
    assert follow(3600) == [5] and "" not in reasons
    failing.clear()
    assert follow(20) == [3]
    assert follow(20) == []


def test_an_outage_with_error_pages_loses_no_event_and_keeps_their_order(tmp_path: Path):
    now, accepted = 0, list[str]()

    def server(request: httpx.Request) -> httpx.Response:
        if now < 500:
            return httpx.Response(502)
        accepted.append(request.headers["webhook-id"])
        return httpx.Response(204)

    settings = WebhookSettings(kind="webhook", url="http://chat", level="all")
    sinks = {"a": lambda: WebhookSink(settings, transport=httpx.MockTransport(server), now=AT.timestamp)}
    follower = Follower(Coordinator(), pull, tmp_path, sinks)
    while now < 600:
        follower.export_new_events(now := now + 20)
    assert [id for id in accepted if id.startswith("event-")] == [f"event-{n}" for n in range(1, 8)]


def test_a_follower_that_ends_sends_pending_events_and_closes_its_sinks(sink: Breaking, tmp_path: Path):
    sink.whole = True
    follower = Follower(Coordinator(), pull, tmp_path, {"a": lambda: sink})
    follower.start()
    follower.close()
    assert sink.heard == [1, 2, 3, 4, 5, 6, 7] and sink.closed


def test_a_restarted_follower_continues_where_it_was(sink: Breaking, tmp_path: Path):
    sink.whole = True
    Follower(Coordinator(), pull, tmp_path, {"a": lambda: sink}).export_new_events()
    again = Breaking()
    Follower(Coordinator(), pull, tmp_path, {"a": lambda: again}).export_new_events()
    assert sink.heard == [1, 2, 3, 4, 5, 6, 7] and again.heard == []


def test_a_coordinator_that_is_not_the_leader_reports_nothing(sink: Breaking, tmp_path: Path):
    follower = Follower(Coordinator(), pull, tmp_path, {"a": lambda: sink})
    follower.leads = lambda: False
    follower.export_new_events()
    assert sink.heard == []


def test_a_tracker_that_rejects_everything_is_announced_once_an_hour(tmp_path: Path):
    """The announcement is an event, which the tracker rejects as well."""

    class Log(Coordinator):
        more: tuple[EventView, ...] = ()

        def events(self, after: int, run: str | None = None) -> list[EventView]:
            return [e for e in (*EVENTS, *self.more) if e.id > after]

    class Rejecting(Breaking):
        def event(self, event: EventView) -> None:
            raise BadRequest("answered 400")

    log, said = Log(), list[str]()

    def say(sink: str, why: str, /, *, rejected: bool = False) -> None:
        assert rejected and len(said) < 5
        said.append(f"{sink}: {why}")
        log.more = (*log.more, EventView(id=100 + len(said), at=AT, run=None, kind="sink", data={"sink": sink}))

    follower = Follower(log, pull, tmp_path, {"a": Rejecting}, say)
    for now in range(0, 3000, 100):
        follower.export_new_events(float(now))
    assert said == ["a: event 1: answered 400"]
    log.more = (*log.more, EventView(id=200, at=AT, run=None, kind="audit"))
    follower.export_new_events(4000.0)
    assert said == ["a: event 1: answered 400", "a: event 200: answered 400"]


def test_trackers_on_this_machine_are_reached_without_a_proxy(monkeypatch: pytest.MonkeyPatch):
    asked: list[bytes] = []
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"http://127.0.0.1:{server.getsockname()[1]}"

        def answer() -> None:
            for _ in range(2):
                connection, _address = server.accept()
                with connection:
                    asked.append(connection.recv(1 << 16).partition(b"\r\n")[0])
                    connection.sendall(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")

        for name in ("HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"):
            monkeypatch.setenv(name, "http://127.0.0.1:9")  # nothing listens there
        thread = threading.Thread(target=answer)
        thread.start()
        event = EventView(id=1, at=datetime.now(UTC), run="r", kind="run", data={"state": "failed"})
        with pytest.raises(BadRequest):
            WebhookSink(WebhookSettings(kind="webhook", url=f"{url}/hook", level="all")).event(event)
        with pytest.raises(Unavailable, match="MLflow answered 400"):
            MlflowSink(MlflowSettings(kind="mlflow", url=url)).began(Coordinator().run("r").run)
        thread.join()
    assert [line.split()[1][:5] for line in asked] == [b"/hook", b"/api/"]
