"""The demo of compose.yaml, whose hospitals are containers: invite them, then approve them and start the run.

    python -m murmur.commands.demo_containers HOST FOLDER

HOST is the coordinator as the hospitals reach it, FOLDER what they read: each one's invitation and data, and the task.
"""

from __future__ import annotations

import dataclasses
import shutil
import time
from pathlib import Path

import typer

from murmur.client import Access, Client, find_access
from murmur.commands.demo import HOSPITALS, example_folder
from murmur.coordinator.settings import Settings
from murmur.output import exit_on_error, out, plain
from murmur.protocol.errors import MurmurError
from murmur.protocol.joining import parse_join
from murmur.protocol.recipe import load_recipe

START_S = 300.0  # for the first start of the database and the coordinator
PAUSE_S = 1.0  # between two looks at the hospitals


def main(host: str, folder: Path) -> None:
    """Run the demo. A second start shows the same run."""
    with exit_on_error(), connect(host) as client:
        invite(client, host, folder)
        raise typer.Exit(train(client, folder))


def connect(host: str) -> Client:
    """Wait until the coordinator answers; raises the last error if it does not."""
    settings = Settings.read()
    deadline = time.monotonic() + START_S
    ca = str(settings.data / "tls" / "ca.pem")
    while True:
        try:
            # operator.json has the paths and addresses of the coordinator's container
            access = Access(url=f"https://{host}:{settings.port}", token=find_access(settings.data).token, ca=ca)
            with Client(access) as client:
                client.clients()
            return Client(access)
        except MurmurError:
            if time.monotonic() > deadline:
                raise
            time.sleep(PAUSE_S)


def invite(client: Client, host: str, folder: Path) -> None:
    """Write each hospital's invitation, unless it is enrolled, its data, and the task's files."""
    example = example_folder()
    known = {view.id for view in client.clients()}
    for file in (*example.glob("*.py"), example / "recipe.toml"):
        shutil.copy(file, folder)
    for name in HOSPITALS:
        (folder / name).mkdir(exist_ok=True)
        shutil.copy(example / "data" / f"processed.{name}.data", folder / name / "patients.csv")
        if name not in known:
            join = dataclasses.replace(parse_join(client.invite(name).join), host=host)
            (folder / name / "join").write_text(str(join))
    out.print(f"{len(HOSPITALS)} hospitals are invited")


def train(client: Client, folder: Path) -> int:
    """Wait for the hospitals, approve them, and start the demo's run unless there is one; returns the exit code."""
    from murmur.commands.run.report import beginning
    from murmur.commands.run.watch import watch

    while not {*HOSPITALS} <= {view.id for view in client.clients()}:
        time.sleep(PAUSE_S)
    for view in client.clients():
        if view.id in HOSPITALS and view.state == "pending":
            client.approve(view.id)
            out.print(f"{plain(view.id)} is approved")
    while not all(view.online for view in client.clients() if view.id in HOSPITALS):
        time.sleep(PAUSE_S)
    if found := client.runs(search="heart"):
        return watch(client, found[0].id, as_json=False)
    options = {"data": str(folder / HOSPITALS[0] / "patients.csv")}
    with beginning(f"{folder}/task.py:Heart", options, load_recipe(folder / "recipe.toml"), None) as (model, recipe):
        return watch(client, client.start_run(recipe, model), as_json=False)


if __name__ == "__main__":
    typer.run(main)
