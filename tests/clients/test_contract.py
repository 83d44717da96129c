"""Data that are not what a task declares train nothing, and a coordinator learns the column and the range."""

from pathlib import Path
from typing import Any

import pytest

from murmur.clients.agent.failure_report import describe
from murmur.clients.trainer.trainer import Trainer
from murmur.engine.model.files import initial_model
from murmur.engine.task.error_text import public_text
from murmur.engine.task.job import Job, Result
from murmur.engine.task.task import load_task
from murmur.protocol.errors import ContractViolated
from murmur.protocol.recipes.training import Train
from murmur.simulation import simulate

from .broken_tasks import SECRET

WARD = f"{Path(__file__).with_name('broken_tasks.py')}:Ward"
COLUMNS = {"columns": ["age", "bp", "sex"]}


@pytest.fixture
def job(tmp_path: Path) -> Job:
    initial_model(load_task(WARD, {}), 0, tmp_path / "model")
    return Job(id="a", kind="train", model=tmp_path / "model", update=tmp_path / "update", train=Train(), mu=0.0,
               metrics=(), seed=0, round=1, client="a")  # fmt: skip


def trained(job: Job, folder: Path, contract: Any, fault: str = "") -> Result:
    with Trainer(WARD, {"contract": contract, "fault": fault}, workdir=folder) as trainer:
        return trainer.run(job)


@pytest.mark.slow
def test_a_site_whose_values_lie_outside_a_range_trains_nothing(job: Job, tmp_path: Path) -> None:
    with pytest.raises(ContractViolated) as caught:
        trained(job, tmp_path, COLUMNS | {"ranges": {"bp": [None, 300], "age": [-9, 9]}})
    assert not job.update.exists()
    assert "bp: above 300 (test data): 1 example (number 3)" in caught.value.detail  # for the site
    code, detail = describe(caught.value, share="place")
    assert code == "contract_violated"
    assert detail == "the site's data can't be used: bp: above 300 (test data)"
    assert str(SECRET) not in detail and "example" not in detail


def test_columns_in_another_order_are_refused_too(job: Job, tmp_path: Path) -> None:
    with pytest.raises(ContractViolated, match="the data's columns are in another order than the contract's"):
        trained(job, tmp_path, COLUMNS, "columns")


def test_data_that_meet_the_contract_are_trained_on(job: Job, tmp_path: Path) -> None:
    assert trained(job, tmp_path, COLUMNS | {"ranges": {"bp": [-9, 2 * SECRET]}}).steps == 2


def test_a_task_cannot_send_words_as_a_broken_contract() -> None:
    with pytest.raises(ContractViolated) as caught:
        raise ContractViolated("Jane Doe", public="Jane Doe")
    assert public_text(caught.value).startswith(f"{ContractViolated.title} (test_contract.py")


@pytest.mark.parametrize("backend", ["auto", "sequential", "processes"])
def test_a_simulation_names_the_client_that_a_real_run_would_lose(backend: Any) -> None:
    limits = {"a": 2 * SECRET, "b": 300, "c": 2 * SECRET}
    clients = {
        name: load_task(WARD, {"contract": COLUMNS | {"ranges": {"bp": [None, n]}}}) for name, n in limits.items()
    }
    with pytest.raises(ContractViolated, match=r"b: the site's data can't be used: bp: above 300"):
        simulate(clients, rounds=1, backend=backend, train={"lr": 1e-20})
