"""On a GPU, the simulated clients of a script share its start, and only those that train have a process."""

from pathlib import Path

import psutil
import pytest
import torch

from murmur import Script, simulate
from murmur.engine.task_share import create_share
from tests.scripts import write

pytestmark = pytest.mark.gpu

SCRIPT = """
import os, pathlib, torch, murmur
from torch.utils.data import DataLoader, TensorDataset

def note(name):
    with open(pathlib.Path(__file__).with_name(name), "a") as file:
        print(os.getpid(), file=file)

note("loads")
device = "cuda" if torch.cuda.is_available() else "cpu"
x = torch.randn(100, 3)
{before_loader}
loader = DataLoader(TensorDataset(x, x.argmax(1)), 8, shuffle=True)
model = torch.nn.Linear(3, 3).to(device)
assert model.weight.is_cuda
note("starts")
optimizer = torch.optim.Adam(model.parameters(), 0.01)
for epoch in murmur.epochs(range(2), model, loader):
    for inputs, targets in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs.to(device)), targets.to(device)).backward()
        optimizer.step()
"""
FEDAVG = {"name": "fedavg"}
STARTS_DRIVER = "torch._C._cuda_getDeviceCount()"  # as another library may


@pytest.mark.parametrize(
    "before_loader", ["", "x = x.to(device)", pytest.param(STARTS_DRIVER, marks=pytest.mark.release)]
)
def test_clients_restart_from_one_start_and_give_the_model_of_separate_ones(before_loader: str, tmp_path: Path):
    def pids(name: str) -> list[int]:
        return [*map(int, (tmp_path / name).read_text().split())]

    script = write(tmp_path, SCRIPT.format(before_loader=before_loader))
    clients = max(5, torch.get_num_threads() + 1)
    alive = []
    shared = simulate(
        script,
        clients=clients,
        strategy=FEDAVG,
        on_round=lambda _: alive.append(sum(map(psutil.pid_exists, pids("starts")))),
    )
    assert alive == [0, 0]
    assert len(pids("loads")) == (len(pids("starts")) if before_loader == STARTS_DRIVER else 2)

    shares = [create_share(lambda: Script(script), f"{number + 1}/{clients}") for number in range(clients)]
    torch.testing.assert_close(shared.state_dict(), simulate(shares, strategy=FEDAVG).state_dict())
