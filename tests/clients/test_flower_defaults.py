import threading
from pathlib import Path

import pytest

from murmur.clients.flower_defaults import app_runs
from murmur.clients.settings import TaskEntry
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.flower_noise import drops_noise

pytestmark = pytest.mark.slow

PROJECT = """
[tool.flwr.app]
components = {clientapp = "hub:client", serverapp = "hub:app"}
config = {learning-rate = 0.5, batch-size = 8}
"""
HALVES = """
from flwr.app import ArrayRecord, ConfigRecord
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp, strategy

client = ClientApp()
client.train()(print)
app = ServerApp()

@app.main()
def main(grid, context):
    config = ConfigRecord({"lr": context.run_config["learning-rate"] / 2, "folder": "/of/this/site"})
    strategy.FedYogi().start(grid, ArrayRecord(), train_config=config)
"""


@pytest.mark.release
@pytest.mark.parametrize(("server", "lr"), [(HALVES, 0.25), ("import os; os._exit(1)", 0.5)], ids=["sends", "dies"])
def test_settings_come_from_the_server_app_or_else_from_the_project(tmp_path: Path, server: str, lr: float):
    (tmp_path / "pyproject.toml").write_text(PROJECT)
    (tmp_path / "hub.py").write_text(server)
    app = TaskEntry(reference=f"flower:{tmp_path}", options={"run_config": {"batch-size": 2, "learning-rate": 9}})
    found = app_runs({"app": app, "task": TaskEntry(reference="task.py:Heart")}, threading.Event())
    assert {name: run.train for name, run in found.items()} == {"app": {"lr": lr, "batch_size": 8}}
    if server == HALVES:
        assert (found["app"].rule.flower, found["app"].rounds) == ("fedyogi", 3)
        assert "/of/this/site" not in repr(found)
    else:
        assert found["app"].rule is None


@pytest.mark.parametrize(("prefix", "needs_noise"), [("", True), ("# ", False)])
def test_a_server_app_that_does_not_start_still_asks_for_its_noise(tmp_path: Path, prefix: str, needs_noise: bool):
    (tmp_path / "pyproject.toml").write_text(PROJECT)
    (tmp_path / "hub.py").write_text(f"import os; os._exit(1)\n{prefix}DifferentialPrivacyServerSideFixedClipping()")
    runs = app_runs({"t": TaskEntry(reference=f"flower:{tmp_path}")}, threading.Event())
    assert drops_noise(Recipe(name="t", task="t"), runs["t"]) == needs_noise
