"""Real processes: four runs share three sites, of which one must approve, one is stopped and one has a wrong path."""

from pathlib import Path

import pytest

from ..command import murmur
from .sites import NAMES, begun

pytestmark = pytest.mark.slow
RECIPE = 'name = "t"\ntask = "t"\nrounds = 2\nmetrics = ["loss"]\n[cohort]\nattempts = 1\n'
TASK = """
from pathlib import Path

import torch


class Task:
    criterion = torch.nn.MSELoss()

    def __init__(self, file=""):
        self.file = file

    def model(self):
        return torch.nn.Linear(1, 1)

    def data(self, split):
        x = torch.tensor([[float(word)] for word in Path(self.file).read_text().split()])
        return torch.utils.data.TensorDataset(x, 2 * x)
"""


def test_runs_wait_for_people_and_share_their_sites(tmp_path: Path):
    task, (asks, stops, lacks) = tmp_path / "task.py", NAMES
    task.write_text(TASK)
    with begun(tmp_path, RECIPE) as sites:
        for name in NAMES:
            sites.enroll(name, "--task", f"t={task}:Task", "--option", f"t.file={tmp_path / name}.txt")
            sites.join(name, policy="ask = true" if name == asks else "")
        for name in (asks, stops):
            (tmp_path / f"{name}.txt").write_text("1 2 3")
        runs = [sites.run(f"{task}:Task", "--set", f"seed={seed}")["run"]["id"] for seed in range(4)]

        def until_all_wait_for(name: str, code: str) -> None:
            def waits(run: str) -> list[tuple[str, str]]:
                return [(w["client"], w["reason_data"]["code"]) for w in sites.told("run", "show", run)["waits"]]

            sites.until(lambda: all(waits(run) == [(name, code)] for run in runs), code)

        until_all_wait_for(asks, "awaits_approval")
        shown = murmur("run", "show", runs[0], "--data", sites.data).out
        assert f"waiting for {asks}: its staff have not approved the run yet" in shown
        for run in runs:
            sites.until(
                lambda run=run: not murmur("client", "approve", run, "--dir", tmp_path / asks).code, "a request"
            )
        until_all_wait_for(lacks, "file_missing")
        murmur("client", "stop", "--dir", tmp_path / stops)
        sites.until(lambda: "by its staff" in murmur("coordinator", "clients", "--data", sites.data).out, "stop")
        (tmp_path / f"{lacks}.txt").write_text("1 2 3")
        murmur("client", "resume", "--dir", tmp_path / stops)
        sites.until(lambda: all(run["finished_at"] for run in sites.told("run", "list")), "the runs")
        assert [run["state"] for run in sites.told("run", "list")] == ["finished"] * 4

        assert sites.told("run", "resume", runs[0], "--rounds", "3")["state"] == "running"
        approve = ("client", "approve", runs[0], "--dir", tmp_path / asks)
        sites.until(lambda: f"{runs[0]} is approved" in murmur(*approve).out, "the new request")
        assert not murmur("run", "watch", runs[0], "--data", sites.data).code
        assert sites.told("run", "show", runs[0])["run"]["version"] == 3
