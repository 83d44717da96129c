"""Five real agents, one of them slow. After any restart, the model equals a plain loop with the same arrivals."""

import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from sqlalchemy import create_engine, text
from torch import Tensor

from murmur.engine.model.files import initial_model
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import parse_recipe

from .door import Weather
from .federation import Coordinator, Federation, facts, wait_until
from .slow_task import Held

pytestmark = pytest.mark.release

SITES = tuple(f"site-{n}" for n in range(5))
SLOW = SITES[-1]
LR = 0.01
Weights = dict[str, Tensor]


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    folder = tmp_path_factory.mktemp("sites")
    options = {name: {"client": n, "hold": str(folder / f"{name}.hold")} for n, name in enumerate(SITES)}
    federation = Federation(folder, reference=f"{Path(__file__).with_name('slow_task.py')}:Held", options=options)
    federation.rest()
    federation.start(*SITES)
    yield federation
    federation.close()


class LateRun:
    """A run in which the slow site is held in its first training."""

    seeds = iter(range(1000))  # the agents remember the sums of earlier tests

    def __init__(self, coordinator: Coordinator, federation: Federation, *, secure: bool = True) -> None:
        self.coordinator = coordinator.start()
        self.hold = federation.folder / f"{SLOW}.hold"
        self.hold.touch()
        federation.open_doors(coordinator)
        federation.wait_online(coordinator)

        seed = next(self.seeds)
        settings = {"name": "line", "task": "line", "seed": seed, "rounds": 10_000, "metrics": []}
        settings |= {"secure": {"on": secure}, "cohort": {"max_late": 1000, "patience_s": 300}}
        recipe = parse_recipe(settings | {"train": {"lr": LR, "batch_size": 64}})
        self.first = coordinator.data.parent / "first.safetensors"
        initial_model(Held(), seed, self.first)
        self.id = coordinator.ask(lambda client: client.start_run(recipe, self.first))
        self.wait_for_versions(3)

    def contributors(self) -> list[list[str]]:
        return facts(self.coordinator.url, self.id)["contributors"][1:]

    def wait_for_versions(self, count: int) -> None:
        wait_until(lambda: len(self.contributors()) >= count, 120, f"version {count}")

    def release(self) -> None:
        """Let the slow site finish, wait until it has counted twice, and stop the run."""
        self.hold.unlink(missing_ok=True)
        wait_until(lambda: sum(SLOW in names for names in self.contributors()) >= 2, 120, "updates of the slow site")
        self.coordinator.ask(lambda client: client.stop_run(self.id))

    def first_outcome(self) -> Why | None:
        """What became of the slow site's first assignment."""
        rounds = self.coordinator.ask(lambda client: client.run(self.id).rounds)
        first_round = next(round for round in rounds if round.n == 1)
        return next(part.why.code for part in first_round.assignments if part.client == SLOW)

    def check_model(self) -> None:
        """Assert that no update has counted twice, and that the newest version is that of the plain loop."""
        engine = create_engine(self.coordinator.url)
        with engine.connect() as connection:
            rows = connection.execute(text("SELECT round, late FROM attempt WHERE state = 'committed'")).all()
        engine.dispose()
        late_by_round = {n: json.loads(late or "{}") for n, late in rows}

        versions = [load_file(self.first)]
        counted = set[tuple[str, int]]()
        for n, sites in enumerate(self.contributors(), 1):
            ages = {site: late_by_round[n].get(site, {"age": 0})["age"] for site in sites}
            updates = {(site, n - age) for site, age in ages.items()}
            assert counted.isdisjoint(updates)
            counted |= updates
            versions.append(next_version(versions, ages))

        newest = self.coordinator.ask(lambda client: client.versions(self.id)[0])
        path = self.coordinator.data.parent / "newest.safetensors"
        self.coordinator.ask(lambda client: client.pull(newest.sha256, path))
        for name, tensor in load_file(path).items():
            if tensor.is_floating_point():
                torch.testing.assert_close(tensor, versions[-1][name], atol=1e-3, rtol=1e-3, msg=name)


def next_version(versions: list[Weights], ages: dict[str, int]) -> Weights:
    """FedAvg, in which a late site moves parameters by its old step, and buffers towards its own values."""
    newest = versions[-1]
    tasks = {site: Held(SITES.index(site)) for site in ages}
    total_examples = sum(len(task.inputs) for task in tasks.values())
    new = {name: tensor.double() for name, tensor in newest.items()}
    for site, task in tasks.items():
        start = versions[-1 - ages[site]]
        model = task.model()
        model.load_state_dict(start)
        (task.loss(model(task.inputs), task.targets) / len(task.inputs)).backward()
        torch.optim.SGD(model.parameters(), LR).step()

        share = len(task.inputs) / total_examples / (1 + ages[site]) ** 0.5
        for name, parameter in model.named_parameters():
            new[name] += share * (parameter.detach() - start[name])
        for name, buffer in model.named_buffers():
            new[name] += share * (buffer - newest[name])
    return {name: tensor.to(newest[name].dtype) for name, tensor in new.items()}


@pytest.mark.parametrize("secure", [True, False], ids=["masked", "plain"])
def test_a_late_update_counts_once_and_outlasts_a_kill_of_the_coordinator(
    coordinator: Callable[..., Coordinator], federation: Federation, secure: bool
):
    run = LateRun(coordinator(), federation, secure=secure)
    assert run.first_outcome() is Why.STILL_TRAINING
    run.coordinator.kill()
    federation.rest()
    run.coordinator.start()
    federation.open_doors(run.coordinator)
    run.release()
    assert run.first_outcome() is Why.COUNTED_LATE
    run.check_model()


def test_a_killed_agent_still_sends_its_late_update(coordinator: Callable[..., Coordinator], federation: Federation):
    run = LateRun(coordinator(), federation)
    federation.agents[SLOW].kill()
    federation.agents[SLOW].wait()
    federation.start(SLOW)
    run.release()
    assert run.first_outcome() is Why.COUNTED_LATE
    run.check_model()


def test_random_kills_of_the_coordinator_while_a_site_is_often_late(
    coordinator: Callable[..., Coordinator], federation: Federation, draw
):
    run = LateRun(coordinator(), federation)
    for _ in range(8):
        run.hold.unlink()
        time.sleep(draw.uniform(0.0, 0.6))
        run.coordinator.kill()
        run.hold.touch()
        run.coordinator.start()
        run.wait_for_versions(len(run.contributors()) + 3)
    run.release()
    run.check_model()


def test_lost_and_repeated_requests_while_a_site_is_often_late(
    coordinator: Callable[..., Coordinator], federation: Federation, draw
):
    run = LateRun(coordinator(), federation)
    for door in federation.doors.values():
        door.weather = Weather(reset=lambda: draw.random() < 0.2, again=lambda _: draw.random() < 0.3)
        door.drop_all()
    for _ in range(4):
        run.hold.unlink()
        run.wait_for_versions(len(run.contributors()) + 2)
        run.hold.touch()
        run.wait_for_versions(len(run.contributors()) + 3)
    run.release()
    run.check_model()
