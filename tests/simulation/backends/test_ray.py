"""A local Ray cluster compared with other backends."""

import os
import socket
import sys
import threading
from collections.abc import Generator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, ClassVar
from unittest import mock

import pytest
import torch
from keeping_tasks import WarmingUp, WithLocalHead

import tasks
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.simulation import History, simulate
from murmur.simulation.backends import ray as cluster
from murmur.simulation.backends import ray_pool
from murmur.simulation.backends.ray_actor import Actor
from tests.recipes import fedavg_recipe
from tests.scripts import write

pytestmark = pytest.mark.release


class Proxy(BaseHTTPRequestHandler):
    """It gets Ray's requests to other hosts, and passes none on."""

    asked: ClassVar[list[str]] = []

    def do_GET(self) -> None:
        self.asked.append(self.path)
        self.send_error(502)


@pytest.fixture(scope="module", autouse=True)
def local(tmp_path_factory: pytest.TempPathFactory) -> Generator[None]:
    """One Ray cluster on loopback for all tests, which `simulate` finds running and does not stop."""
    # Ray adds RAY_AUTH_MODE to the environment, with which the clusters of later tests would not start.
    with (
        mock.patch.dict(os.environ),
        pytest.MonkeyPatch.context() as patch,
        HTTPServer(("127.0.0.1", 0), Proxy) as proxy,
    ):
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        for name in ("http_proxy", "HTTP_PROXY"):
            patch.setenv(name, f"http://127.0.0.1:{proxy.server_port}")
        for name in ("no_proxy", "NO_PROXY"):
            patch.setenv(name, "127.0.0.1,localhost")
        patch.setenv("HOME", str(tmp_path_factory.mktemp("home")))
        patch.setenv("RAY_worker_niceness", "0")  # with Ray's default of 15, other tests starve its workers
        patch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # despite its name, it selects loopback on Linux too
        cluster.start_local_ray(2, tmp_path_factory.mktemp("ray"))
        yield
        proxy.shutdown()
    ray = sys.modules["ray"]
    assert ray.is_initialized()
    ray.shutdown()
    assert Proxy.asked == []


def test_workers_have_the_users_home_folder() -> None:
    ray = sys.modules["ray"]
    assert ray.get(ray.remote(num_cpus=0)(lambda: os.environ["HOME"]).remote()) == str(Path.home())


def test_actors_train_the_shares_of_a_script(tmp_path: Path) -> None:
    script = write(tmp_path)
    arguments = {"clients": 3, "partition": "dirichlet:1", "strategy": {"name": "fedavg"}, "workers": 2}
    alone, actors = (simulate(script, backend=backend, **arguments).state_dict() for backend in ("sequential", "ray"))
    torch.testing.assert_close(actors, alone)


def trained(backend: Any, kind: Any = tasks.Line, workers: int = 2, on_round: Any = None, **values: Any) -> History:
    given: dict[str, Any] = {"name": "t", "task": "t", "rounds": 2, "secure": {"on": False}, "metrics": ("accuracy",)}
    recipe = fedavg_recipe(given | {"train": {"batch_size": 4, "lr": 0.05, "epochs": 2}} | values)
    return simulate(tasks.lines(kind, 7), recipe, backend=backend, workers=workers, secure=None, on_round=on_round)


@pytest.mark.parametrize(
    ("kind", "values"),
    [(tasks.Line, {}), (tasks.Normed, {}), (tasks.Line, {"strategy": {"name": "auto"}})],
    ids=["together", "one by one", "what clients keep"],
)
def test_actors_give_the_model_of_one_process(kind: Any, values: dict[str, Any]) -> None:
    alone, actors = trained("sequential", kind, **values), trained("ray", kind, **values)
    assert actors.backend == "ray"
    a, b = alone.state_dict(), actors.state_dict()
    for name, tensor in a.items():
        assert torch.allclose(tensor.double(), b[name].double(), rtol=0, atol=1e-6), name
    for x, y in zip(alone.versions, actors.versions, strict=True):
        assert x == pytest.approx(y, rel=1e-5)
    if kind is tasks.Normed:
        assert torch.equal(a["1.num_batches_tracked"], b["1.num_batches_tracked"])


@pytest.mark.parametrize(
    "values", [{"secure": {"on": True}, "strategy": {"max_weight": 8}}, {"strategy": {"combine": "median"}}]
)
def test_updates_that_are_looked_at_one_by_one_have_the_bits_of_one_process(values: dict[str, Any]) -> None:
    alone, actors = trained("sequential", **values), trained("ray", **values)
    assert actors.model.read_bytes() == alone.model.read_bytes()


class OnlyOnGpu(tasks.Line):
    def loss(self, output: Any, target: Any) -> Any:
        assert output.is_cuda
        return super().loss(output, target)


@pytest.mark.gpu
@pytest.mark.parametrize("values", [{}, {"strategy": {"name": "scaffold"}}], ids=["together", "one by one"])
def test_actors_train_on_gpus(values: dict[str, Any], caplog: pytest.LogCaptureFixture) -> None:
    alone, actors = trained("sequential", **values), trained("ray", OnlyOnGpu, **values)
    torch.testing.assert_close(actors.state_dict(), alone.state_dict())
    assert "train on CPUs" not in caplog.text


class FitsOnlyAlone(tasks.Line):
    def loss(self, output: Any, target: Any) -> Any:
        if output.requires_grad and len(output) > len(self.x):
            raise torch.OutOfMemoryError("CUDA out of memory")
        return super().loss(output, target)


def test_an_actor_trains_clients_one_by_one_if_they_do_not_fit_into_memory_together() -> None:
    alone, actors = trained("sequential"), trained("ray", FitsOnlyAlone, workers=1)
    torch.testing.assert_close(actors.state_dict(), alone.state_dict())


class BlindActor(Actor):
    """As on a machine with PyTorch's CPU build."""

    def uses_gpu(self) -> bool:
        return False


@pytest.mark.gpu
@pytest.mark.parametrize(("gpu_share", "remedy"), [(0, "--num-gpus"), (0.5, "install a CUDA build")])
def test_actors_without_a_gpu_are_reported(
    gpu_share: float, remedy: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(ray_pool, "capacity", lambda _: (2, gpu_share))
    monkeypatch.setattr(ray_pool, "Actor", BlindActor)
    trained("ray", workers=1)
    assert "1 of 1 workers train on CPUs" in caplog.text
    assert remedy in caplog.text


def test_an_error_in_a_task_has_the_clients_name() -> None:
    with pytest.raises(RuntimeError, match="the disk with the scans is gone") as caught:
        trained("ray", tasks.Failing, workers=1, train={"precision": "bf16"})
    assert caught.value.__notes__[0].startswith("in round 1 at site-")
    assert caught.value.__notes__[1].endswith(f"machine {socket.gethostname()}")


class Leaving(tasks.Line):
    """Its process ends during training."""

    def loss(self, output: Any, target: Any) -> Any:
        os._exit(3)


def test_clients_that_end_two_actors_are_named_in_an_error() -> None:
    with pytest.raises(OperatorError, match="Ray lost the worker that trained site-0 or site-2 or site-4 or site-6"):
        trained("ray", Leaving, train={"precision": "bf16"})


def trained_with_a_loss(kind: Any, mark: Path, **values: Any) -> History:
    """Train like `trained` with one actor, whose process ends in round 2: at its third client, or at all together."""

    class LeavingOnce(kind):
        def loss(self, output: Any, target: Any) -> Any:
            is_together = len(output) > len(self.x)
            if (is_together or len(self.x) == 8) and mark.exists():
                mark.unlink()
                os._exit(3)
            return super().loss(output, target)

    def mark_second_round(round: Any, *_: Any) -> None:
        if round.n == 1:
            mark.touch()

    return trained("ray", LeavingOnce, workers=1, on_round=mark_second_round, **values)


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        (tasks.Line, {}),
        (WithLocalHead, {"train": {"optimizer": "Adam", "keep_optimizer": True}, "secure": {"on": True}}),
    ],
    ids=["together", "masked, with a kept optimizer and local parts"],
)
def test_a_new_actor_continues_with_the_same_model(
    kind: Any, values: dict[str, Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    uninterrupted = trained("ray", kind, workers=1, **values)
    interrupted = trained_with_a_loss(kind, tmp_path / "mark", **values)
    assert "Ray lost a worker" in caplog.text
    assert interrupted.model.read_bytes() == uninterrupted.model.read_bytes()
    assert interrupted.versions == uninterrupted.versions


def test_a_run_stops_if_the_attributes_of_a_client_are_lost(tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match=r"Ray lost the worker of site-0.*changes an attribute of its model"):
        trained_with_a_loss(WarmingUp, tmp_path / "mark")


def test_tasks_that_ray_cannot_send_or_run_are_refused_before_the_first_round() -> None:
    lock = threading.Lock()
    with pytest.raises(OperatorError, match=r"Ray cannot send the federation to its workers: .*lock"):
        trained("ray", lambda *given: lock and tasks.Line(*given))
    with pytest.raises(OperatorError, match="Ray has 2 CPUs, and each of 3 workers needs one"):
        trained("ray", workers=3)


def test_baselines_use_the_local_parts_that_actors_trained() -> None:
    recipe = parse_recipe({"name": "t", "task": "t", "rounds": 2, "secure": {"on": False}})
    on_ray, here = (
        simulate(tasks.lines(WithLocalHead), recipe, backend=backend, workers=1, baselines=True)
        for backend in ("ray", "sequential")
    )
    assert on_ray.baselines is not None and on_ray.baselines == here.baselines


def test_a_run_on_ray_is_not_resumed() -> None:
    with pytest.raises(OperatorError, match="start a new run without resume"):
        simulate(tasks.lines(), backend="ray", resume="t-1")
