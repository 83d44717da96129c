"""Real processes: four runs share three sites, of which one must approve, one is stopped and one has a wrong path."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from murmur.clients.agent.work_folders import current_work
from murmur.clients.settings import load_settings
from murmur.clients.site.stop_switch import Switch
from murmur.commands.client.after_round import stop_after_round

from ..command import murmur
from .sites import NAMES, begun

pytestmark = pytest.mark.release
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
            (tmp_path / f"{name}.txt").write_text("1 2 3 1 2 3")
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
        (tmp_path / f"{lacks}.txt").write_text("1 2 3 1 2 3")
        murmur("client", "resume", "--dir", tmp_path / stops)
        sites.until(lambda: all(run["finished_at"] for run in sites.told("run", "list")), "the runs")
        assert [run["state"] for run in sites.told("run", "list")] == ["finished"] * 4

        assert sites.told("run", "resume", runs[0], "--rounds", "3")["state"] == "running"
        approve = ("client", "approve", runs[0], "--dir", tmp_path / asks)
        sites.until(lambda: f"{runs[0]} is approved" in murmur(*approve).out, "the new request")
        assert not murmur("run", "watch", runs[0], "--data", sites.data).code
        assert sites.told("run", "show", runs[0])["run"]["version"] == 3


def test_a_site_that_stops_after_its_round_delivers_it_first(tmp_path: Path):
    task, name = tmp_path / "task.py", NAMES[0]
    gate, reached = tmp_path / "gate", tmp_path / "reached"
    wait_at_gate = f"""
class Gated(Task):
    def data(self, split):
        if Path({str(gate)!r}).exists():
            Path({str(reached)!r}).touch()
        while Path({str(gate)!r}).exists():
            __import__("time").sleep(0.1)
        return super().data(split)
"""
    task.write_text(TASK + wait_at_gate)
    (tmp_path / "rows.txt").write_text("1 2 3 1 2 3")
    with begun(tmp_path, RECIPE) as sites, ThreadPoolExecutor() as pool:
        for site in NAMES:
            sites.enroll(site, "--task", f"t={task}:Gated", "--option", f"t.file={tmp_path / 'rows.txt'}")
            sites.join(site)
        gate.touch()
        run = sites.run(f"{task}:Task", "--strategy", "fedavg")["run"]["id"]  # auto would first count the rows
        sites.until(lambda: reached.exists() and bool(current_work(load_settings(tmp_path / name).workdir)), "work")

        stopped = pool.submit(stop_after_round, load_settings(tmp_path / name))
        try:
            sites.until(Switch(tmp_path / name).is_stopping, "the agent's answer")
        finally:
            gate.unlink()
        stopped.result(120)
        assert "is stopped" in murmur("client", "stop", "--after-round", "--dir", tmp_path / name).out
        sites.until(lambda: sites.told("run", "show", run)["run"]["version"] == 1, "the round's version")
        sites.until(lambda: "by its staff" in murmur("run", "show", run, "--data", sites.data).out, "the wait")

        murmur("client", "resume", "--dir", tmp_path / name)
        sites.until(lambda: sites.told("run", "show", run)["run"]["finished_at"], "the run")
        assert sites.told("run", "show", run)["run"]["state"] == "finished"
