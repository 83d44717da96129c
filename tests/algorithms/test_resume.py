"""An interrupted simulation continues with its algorithm's state, and refuses another algorithm."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from murmur.algorithms.fedavgm import FedAvgM
from murmur.algorithms.feddyn import FedDyn
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.rounds import Strategy
from murmur.simulation import Federation, History, Round, from_arrays, interrupted_history, simulate
from murmur.simulation.algorithm_identity import fingerprint
from murmur.simulation.algorithms import algorithm_for_resume, load_included_algorithm, resolve
from murmur.simulation.partitioning import iid
from murmur.simulation.run_store import RunStore

pytestmark = pytest.mark.slow


class Mine(FedDyn):
    pass


class Cut(BaseException):
    pass


def cut_after(n: int) -> Callable[[Round], None]:
    def cut(done: Round) -> None:
        if done.n == n:
            raise Cut

    return cut


@pytest.mark.release
def test_the_model_is_that_of_an_uninterrupted_run(
    run: Callable[..., History], clients: Federation, tmp_path: Path
) -> None:
    whole = run(FedDyn(alpha=0.1))
    store = RunStore(tmp_path)
    with pytest.raises(Cut):
        run(FedDyn(alpha=0.1), store=store, on_round=cut_after(2))
    store.close()
    for other in (FedDyn(alpha=0.2), Mine(alpha=0.1)):
        with pytest.raises(OperatorError, match="the run began with another"):
            simulate(clients, algorithm=other, store=tmp_path, resume=store.id, backend="sequential")
    again = simulate(clients, algorithm=FedDyn(alpha=0.1), store=tmp_path, resume=store.id, backend="sequential")
    assert len(again.rounds) == 4
    assert all(torch.equal(t, again.state_dict()[name]) for name, t in whole.state_dict().items())


def test_a_name_and_an_object_of_an_included_algorithm_resume_each_other() -> None:
    by_name, made = load_included_algorithm(Strategy(name="feddyn"))
    for began in (by_name, resolve(FedDyn(), None)[0]):
        for given in (None, made, FedDyn()):
            assert vars(algorithm_for_resume(began, given)) == {"alpha": 0.1}


def test_a_run_that_an_earlier_release_began_with_an_object_resumes() -> None:
    algorithm = FedDyn()
    assert algorithm_for_resume(Strategy(name="feddyn", sha256=fingerprint(algorithm)), algorithm) is algorithm


def test_a_users_algorithm_must_be_given_again() -> None:
    began, algorithm = resolve(Mine(), None)
    assert algorithm_for_resume(began, algorithm) is algorithm
    with pytest.raises(OperatorError, match="pass the same object as algorithm= again"):
        algorithm_for_resume(began, None)
    with pytest.raises(OperatorError, match="the run began with fedavg, not with Mine"):
        algorithm_for_resume(Strategy(), algorithm)


@pytest.mark.release
def test_a_run_is_not_resumed_with_other_settings(tmp_path: Path) -> None:
    def interrupt(_: Round) -> None:
        raise KeyboardInterrupt

    clients = from_arrays(torch.eye(4), torch.arange(4), torch.nn.Linear(4, 4), by=iid(4, 2))
    call: dict[str, Any] = {"store": tmp_path, "rounds": 2, "train": {"lr": 0.1}, "algorithm": FedAvgM()}
    with pytest.raises(KeyboardInterrupt):
        simulate(clients, on_round=interrupt, **call)
    call["resume"] = interrupted_history().run
    with pytest.raises(OperatorError, match=r"began with train\.lr = 0\.1, not 0\.5"):
        simulate(clients, **call | {"train": {"lr": 0.5}})
    with pytest.raises(OperatorError, match=r"began with strategy\.server_options"):
        simulate(clients, **call | {"algorithm": FedAvgM(momentum=0.1)})
    same = {"server_options": {"momentum": 0.9}}
    assert len(simulate(clients, **call | {"algorithm": None, "strategy": same}).rounds) == 2
