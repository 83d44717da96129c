"""Ranks started by a launcher on two "nodes", which are both this machine."""

import os
import signal
import socket
import subprocess
import sys
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path

import pytest
from safetensors.torch import load_file

from murmur.clients.trainer.multi_node import Nodes
from murmur.clients.trainer.trainer import Trainer, TrainerFailed
from murmur.engine.machine.launchers import LaunchedRank
from murmur.engine.processes import RANK_MODULES
from murmur.engine.processes.multi_node import serve
from murmur.engine.task.job import Cancelled
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Parallel, Train

from ...mock_hub import TASKS as HUB_TASKS
from ...progress import only_steps
from ..conftest import patiently
from .jobs import ROWS, apart, make_job

pytestmark = pytest.mark.slow

FLOWER = f"flower:{(Path(__file__).parents[2] / 'engine' / 'flower_apps.py')}:app"


@pytest.fixture
def folder(tmp_path) -> Path:
    """The trainer's folder, where ranks find it; pytest's own paths may be too long for a socket."""
    found = tmp_path / "t"
    found.mkdir()
    return found


@pytest.fixture
def make(tmp_path):
    return partial(make_job, tmp_path)


@pytest.fixture
def ranks(folder):
    """Start two ranks on two nodes, forked from a server that has imported torch; kills all at the end."""
    context = get_context("forkserver")
    context.set_forkserver_preload([*RANK_MODULES, "torch._dynamo", "murmur.engine.processes.multi_node"])
    started = []

    def start(path=folder / "ranks.sock"):
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
        places = [
            LaunchedRank(
                rank=r, world=2, local=0, local_world=1, node=r, nodes=2, host="127.0.0.1", port=port, start=str(port)
            )
            for r in range(2)
        ]
        processes = [context.Process(target=serve, args=(place, path), daemon=True) for place in places]
        for process in processes:
            process.start()
        started.extend(processes)
        return processes

    yield start
    for process in started:
        process.kill()
        process.join()


@pytest.fixture
def trainer(folder):
    made: list[Trainer] = []

    def get(reference=ROWS, nodes=2, wait_s=300.0, **options) -> Trainer:
        there = Nodes(folder, nodes, "murmur client ranks", wait_s)
        made.append(Trainer(reference, options, workdir=folder, nodes=there))
        return made[-1]

    yield get
    for one in made:
        one.close()


def test_two_nodes_equal_one_process_stay_warm_and_end_with_the_agent(make, trainer, ranks):
    job, there, processes = make(), trainer(), ranks()
    told = []
    result = there.run(job, only_steps(told.append))
    assert (result.examples, result.steps) == (63, 8) and told[-1].step == told[-1].steps
    assert apart(job) <= 1e-6
    first = there.pids
    there.run(replace(job, id="two"))
    with pytest.raises(OperatorError, match="asks for 1 processes, and 2 were started"):
        there.run(replace(job, id="three", parallel=Parallel(data=1)))
    there.run(replace(job, id="four"))
    assert there.pids == first
    there.close()
    for process in processes:
        process.join(60)
    assert [process.exitcode for process in processes] == [0, 0]


def test_an_error_on_another_node_reaches_the_agent_and_all_ranks_end(make, trainer, ranks):
    processes = ranks()
    with pytest.raises(TrainerFailed, match="the drawer of rank 1 is empty") as caught:
        trainer(fault="raises on rank 1").run(make())
    assert (caught.value.rank, caught.value.kind) == (1, "LookupError")
    for process in processes:
        process.join(60)
    assert [process.exitcode for process in processes] == [1, 1]


def test_nodes_with_other_data_are_refused(make, trainer, ranks):
    ranks()
    with pytest.raises(OperatorError, match="62 examples on one process and 63 on another"):
        trainer(fault="fewer on rank 1").run(make())


@pytest.mark.release
def test_a_lost_rank_ends_the_job_and_ranks_that_come_again_do_the_next(make, trainer, ranks):
    job, there, processes = make(), trainer(), ranks()
    there.run(job)

    def kill(progress):
        os.kill(processes[1].pid, signal.SIGKILL)

    with pytest.raises(TrainerFailed, match="a process on this client's nodes is gone") as caught:
        there.run(replace(job, id="two", train=Train(epochs=2000, batch_size=16)), kill)
    assert caught.value.killed
    ranks()
    there.run(replace(job, id="three"))
    assert apart(job) <= 1e-6


def test_without_ranks_a_job_fails_with_a_reason_or_is_called_off(make, trainer):
    waits = trainer(wait_s=0.3)
    with pytest.raises(
        OperatorError, match=r"no ranks have connected from this client's 2 nodes: start them with murmur"
    ):
        waits.run(make())
    waits.close()
    waits = trainer()
    with patiently(waits.cancel), pytest.raises(Cancelled):  # and not an error after minutes that no rank came
        waits.run(make())


def test_ranks_of_another_number_of_nodes_are_refused(make, trainer, ranks):
    ranks()
    with pytest.raises(OperatorError, match="nodes = 3, but ranks of 2 connected"):
        trainer(nodes=3).run(make())


def test_an_agent_that_dies_and_comes_again_finds_its_ranks(make, folder, trainer, ranks):
    job, first, processes = make(), trainer(), ranks()
    first.run(job)
    # What the kernel does for a killed process: close the listening socket, then the connection.
    first._nodes._listening.close()
    first._group._link.close()
    second = trainer()
    second.run(replace(job, id="two"))
    assert second.pids == (processes[0].pid,)


def test_every_rank_of_a_flower_app_gets_the_message_and_rank_0_answers(make, trainer, ranks):
    """As with two ranks on one machine: with DDP, four rows count, and w changes from 0 to 0.3."""
    job = make(FLOWER, first={"initial": f"{FLOWER.split(':')[1]}:FIRST"})
    ranks()
    result = trainer(FLOWER).run(job)
    assert load_file(job.update)["weight"].item() == pytest.approx(0.3, rel=1e-6)
    assert (result.examples, result.metrics["train_loss"]) == (4, (4.0, 4.0))


def test_ranks_of_a_launcher_download_nothing(make, trainer, ranks):
    ranks()
    with pytest.raises(OperatorError, match="training downloads nothing"):
        trainer(f"{HUB_TASKS}:Downloads").run(make())


# Started like a user does

APART = """
import os
from pathlib import Path
import murmur.engine.processes.multi_node as nodes
from murmur.engine.processes import RANK_MODULES
from murmur.engine.processes import task_runner
run_job = task_runner.run_job
def told(task, job, **more):
    Path(f"read.{os.environ['RANK']}").write_text(str(job.model))
    return run_job(task, job, **more)
task_runner.run_job = told
nodes.JobFileCopies._is_shared = lambda self, folder: False
from murmur.cli import app
try:
    app()
finally:  # threads of Gloo can abort a process while Python shuts down
    assert not any("gloo" in name.read_text() for name in Path("/proc/self/task").glob("*/comm"))
"""


def slurm(rank: int, job: int) -> dict[str, str]:
    said = {
        "SLURM_PROCID": rank, "SLURM_NTASKS": 2, "SLURM_LOCALID": 0, "SLURM_NODEID": rank, "SLURM_JOB_ID": job,
        "SLURM_NODELIST": "localhost,n[2-3]", "SLURM_TASKS_PER_NODE": "1(x2)",
    }  # fmt: skip
    return os.environ | {name: str(value) for name, value in said.items()}


def client(tmp_path: Path) -> Path:
    """A client's folder; yields that of its trainer."""
    settings = f'name = "a"\ncoordinator = "http://127.0.0.1:1"\nnodes = 2\n[tasks.rows]\nreference = "{ROWS}"\n'
    (tmp_path / "client.toml").write_text(settings)
    workdir = tmp_path / "work" / "trainers" / "rows"
    workdir.mkdir(parents=True)
    return workdir


@pytest.mark.release
def test_srun_on_nodes_that_do_not_share_a_folder(make, tmp_path):
    workdir, number = client(tmp_path), os.getpid() % 10_000
    print("job", number)
    command = [sys.executable, "-c", APART, "client", "ranks", "--dir", str(tmp_path)]
    started = [
        subprocess.Popen(command, env=slurm(rank, number) | {"TMPDIR": str(tmp_path)}, cwd=tmp_path)
        for rank in range(2)
    ]
    job = make(checkpoint=tmp_path / "kept", checkpoint_s=1e-9, digest="0" * 64)
    with Trainer(ROWS, {}, workdir=workdir, nodes=Nodes(workdir, 2, "srun")) as there:
        assert there.run(job).steps == 8
    assert [process.wait(60) for process in started] == [0, 0]
    assert apart(replace(job, checkpoint=None)) <= 1e-6
    assert [(tmp_path / f"read.{rank}").read_text() == str(job.model) for rank in range(2)] == [True, False]
    assert not [*tmp_path.glob("murmur-*")] and not (tmp_path / "kept").exists()


@pytest.mark.release
def test_torchrun_starts_lost_ranks_again(make, tmp_path, monkeypatch):
    """Two torchruns act as two nodes; a rank that kills itself in the first job causes one restart of all."""
    workdir = client(tmp_path)
    monkeypatch.setenv("MURMUR_TEST_MARK", str(tmp_path / "mark"))
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    launch = [sys.executable, "-m", "torch.distributed.run", "--nnodes", "2", "--nproc-per-node", "2"]
    launch += ["--rdzv-backend", "c10d", "--rdzv-endpoint", f"localhost:{port}", "--local-addr", "localhost"]
    launch += ["--max-restarts", "3", "-m", "murmur", "client", "ranks", "--dir", str(tmp_path)]
    started = [subprocess.Popen(launch, cwd=tmp_path, start_new_session=True) for _ in range(2)]
    options = {"fault": "killed once"}
    job = make()
    try:
        with Trainer(ROWS, options, workdir=workdir, nodes=Nodes(workdir, 2, "torchrun")) as there:
            with pytest.raises(TrainerFailed) as caught:
                there.run(job)
            assert caught.value.killed
            assert there.run(replace(job, id="two")).steps == 8
        assert [process.wait(60) for process in started] == [0, 0]
        assert apart(job) <= 1e-6
    finally:
        for process in started:
            process.kill()
