"""What an algorithm can ask of a site: the task's loss, a term for it, and a batch's gradients."""

import math
from collections.abc import Callable
from typing import Any

import pytest
import torch

from murmur import Algorithm, simulate

from ..simulation.zoo import CE, Case, sites

pytestmark = [pytest.mark.slow, pytest.mark.also_on_gpu]


def run(work: Callable[[Any], None], case: Case | None = None, **train: Any) -> Any:
    class Own(Algorithm):
        def work(self, site: Any) -> Any:
            work(site)
            return site.change

    return simulate(sites(case or Case())[:1], algorithm=Own(), rounds=2, train={"lr": 0.5} | train)


def script(step: Callable[[Any, Any, Any], None]) -> dict[str, torch.Tensor]:
    task = sites(Case())[0]
    model = task.model()
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    for _ in range(2):
        optimizer.zero_grad()
        step(model, task.x, task.y)
        optimizer.step()
    return model.state_dict()


def test_a_site_knows_the_tasks_loss() -> None:
    losses: list[float] = []
    run(lambda site: losses.append(site.loss()))
    task = sites(Case())[0]
    assert losses == pytest.approx([CE(task.model()(task.x), task.y).item()] * 2)


@pytest.mark.release
@pytest.mark.parametrize("micro_batch", [0, 4])
def test_a_term_is_added_to_the_loss(micro_batch: int) -> None:
    history = run(lambda site: site.train(term=lambda x, y, out: out.square().mean()), micro_batch=micro_batch)
    expected = script(lambda model, x, y: (CE(model(x), y) + model(x).square().mean()).backward())
    torch.testing.assert_close(history.state_dict(), expected)


@pytest.mark.release
@pytest.mark.parametrize(("micro_batch", "uses_argument"), [(0, False), (4, False), (0, True)])
def test_gradients_can_be_computed_at_other_weights(micro_batch: int, uses_argument: bool) -> None:
    def work(site: Any) -> None:
        def uphill(gradients: Any, given_weights: Any) -> Any:
            weights = given_weights if uses_argument else site.weights
            site.weights = weights + gradients
            gradients, site.weights = site.gradients(), weights
            return gradients

        site.train(uphill)

    def step(model: Any, x: Any, y: Any) -> None:
        weights = dict(model.named_parameters())
        gradients = torch.autograd.grad(CE(model(x), y), [*weights.values()])
        moved = {name: w + g for (name, w), g in zip(weights.items(), gradients, strict=True)}
        CE(torch.func.functional_call(model, moved, x), y).backward()

    torch.testing.assert_close(run(work, micro_batch=micro_batch).state_dict(), script(step))


@pytest.mark.release
def test_weights_that_an_algorithm_keeps_from_a_step_stay_as_they_were() -> None:
    kept: list[tuple[Any, Any]] = []

    def work(site: Any) -> None:
        def remember(gradients: Any, weights: Any) -> Any:
            kept.append((weights.only("weight"), site.weights.only("weight")))
            return gradients

        site.train(remember)

    run(work, steps=3)
    assert not torch.equal(kept[0][0]["weight"], kept[1][0]["weight"])
    assert all(torch.equal(given["weight"], copy["weight"]) for given, copy in kept)


@pytest.mark.release
def test_local_parts_are_kept_with_an_algorithms_own_work() -> None:
    case = Case(members={"local": ("bias",)})
    plain = simulate(sites(case)[:1], rounds=2, train={"lr": 0.5})
    assert run(lambda site: site.train(), case).final == pytest.approx(plain.final)


def test_the_history_has_what_the_server_sends_and_no_loss_that_nobody_measured() -> None:
    class Keeps(Algorithm):
        def work(self, site: Any) -> Any:
            return site.change

        def step(self, server: Any, mean: Any) -> None:
            server.sent["doubled"] = server.model * 2

    history = simulate(sites(Case()), algorithm=Keeps(), rounds=1)
    assert torch.equal(history.sent["doubled"]["bias"], 2 * history.state_dict()["bias"])
    assert math.isnan(history.rounds[0].train_loss)
