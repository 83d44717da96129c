"""The demo of compose.yaml, whose hospitals are containers: invite them, then approve them and start the run.

    python -m murmur.commands.local.demo_containers HOST FOLDER

HOST is the coordinator's name as the hospitals reach it. FOLDER is shared with them, and gets each hospital's
invitation and data, and the task.
"""

import dataclasses
import shutil
import time
from pathlib import Path

import typer

from murmur.client import Access, Client
from murmur.client.access import read_access
from murmur.commands.local.demo import HOSPITALS, example_folder
from murmur.commands.output import exit_on_error, out, plain
from murmur.coordinator.settings import Settings
from murmur.protocol.errors import MurmurError
from murmur.protocol.joining import parse_join
from murmur.protocol.recipe import load_recipe

START_TIMEOUT_S = 300.0  # for the first start of the database and the coordinator
POLL_INTERVAL_S = 1.0


def main(host: str, folder: Path) -> None:
    """Run the demo. A second start shows the same run."""
    with exit_on_error(), connect(host) as client:
        invite(client, host, folder)
        raise typer.Exit(train(client, folder))


def connect(host: str) -> Client:
    """Wait until the coordinator answers, and return a connection to it. Raise the last error if it never does."""
    settings = Settings.read()
    deadline = time.monotonic() + START_TIMEOUT_S
    ca = str(settings.data / "tls" / "ca.pem")
    while True:
        try:
            # Only the token is taken from operator.json, whose paths and addresses are those of another container.
            token = read_access(settings.data / "operator.json").token
            access = Access(url=f"https://{host}:{settings.port}", token=token, ca=ca)
            with Client(access) as probe:
                probe.clients()
            return Client(access)
        except FileNotFoundError, MurmurError:
            if time.monotonic() > deadline:
                raise
            time.sleep(POLL_INTERVAL_S)


def invite(client: Client, host: str, folder: Path) -> None:
    """Write the task's files and each hospital's data to `folder`, and an invitation for each one not yet enrolled."""
    example = example_folder()
    enrolled = {view.id for view in client.clients()}
    for file in (*example.glob("*.py"), example / "recipe.toml"):
        shutil.copy(file, folder)

    for name in HOSPITALS:
        (folder / name).mkdir(exist_ok=True)
        shutil.copy(example / "data" / f"processed.{name}.data", folder / name / "patients.csv")
        if name not in enrolled:
            invitation = client.invite(name)
            join = dataclasses.replace(parse_join(invitation.join), host=host)
            (folder / name / "join").write_text(str(join))
    out.print(f"{len(HOSPITALS)} hospitals are invited")


def train(client: Client, folder: Path) -> int:
    """Wait for the hospitals, approve them, and follow the demo's run, which is started unless it exists.

    Returns:
        The exit code: 0 if the run finished.
    """
    from murmur.commands.run.first_model import prepare_first_model
    from murmur.commands.run.watch import watch

    while not set(HOSPITALS) <= {view.id for view in client.clients()}:
        time.sleep(POLL_INTERVAL_S)

    for view in client.clients():
        if view.id in HOSPITALS and view.state == "pending":
            client.approve(view.id)
            out.print(f"{plain(view.id)} is approved")

    while not all(view.online for view in client.clients() if view.id in HOSPITALS):
        time.sleep(POLL_INTERVAL_S)

    if earlier_runs := client.runs(search="heart"):
        return watch(client, earlier_runs[0].id, as_json=False)

    options = {"data": str(folder / HOSPITALS[0] / "patients.csv")}
    recipe = load_recipe(folder / "recipe.toml")
    with prepare_first_model(f"{folder}/task.py:Heart", options, recipe, init=None) as first_model:
        run_id = client.start_run(recipe, first_model.file, profile=first_model.profile)
        return watch(client, run_id, as_json=False)


if __name__ == "__main__":
    typer.run(main)
