"""A Slurm cluster of one node on this machine, with its own settings, ports and key. It needs root."""

import os
import secrets
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from .waiting import wait_until

CPUS = 2  # that the node claims to have
SETTINGS = """
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={controller_port}
SlurmdPort={node_port}
SlurmUser=root
AuthInfo=socket={folder}/munge.socket
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
MpiDefault=none
MailProg=/bin/true
ReturnToService=2
NodeName=localhost NodeHostname={host} NodeAddr=127.0.0.1 CPUs={cpus}
PartitionName=main Nodes=localhost Default=YES State=UP
"""


def is_available() -> bool:
    return os.geteuid() == 0 and all(map(shutil.which, ("munged", "slurmctld", "slurmd", "srun")))


class Slurm:
    """`variables` let Slurm's commands find this cluster."""

    def __init__(self, settings: Path) -> None:
        self.variables = {"SLURM_CONF": str(settings)}

    def run(self, *command: str) -> str:
        return subprocess.run(command, env=os.environ | self.variables, capture_output=True, text=True).stdout

    def jobs(self) -> dict[str, str]:
        """Return the state of each job that has not ended, by its id."""
        return dict(line.split() for line in self.run("squeue", "--noheader", "--format=%i %T").splitlines())

    def hold_jobs(self, hold: bool) -> None:
        self.run("scontrol", "update", "PartitionName=main", f"State={'DOWN' if hold else 'UP'}")


@contextmanager
def cluster() -> Iterator[Slurm]:
    with TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        key = folder / "munge.key"
        key.write_bytes(secrets.token_bytes(64))
        key.chmod(0o600)
        ports = {"controller_port": _free_port(), "node_port": _free_port()}
        host = socket.gethostname().partition(".")[0]
        (folder / "slurm.conf").write_text(SETTINGS.format(folder=folder, host=host, cpus=CPUS, **ports))
        # Slurm 22 and 23 can't do without this plugin, but need nothing of its first version.
        is_recent = int(subprocess.check_output(["slurmd", "-V"], text=True).split()[1][:2]) >= 24
        (folder / "cgroup.conf").write_text(f"CgroupPlugin={'disabled' if is_recent else 'cgroup/v1'}\n")
        slurm = Slurm(folder / "slurm.conf")
        log = stack.enter_context((folder / "log").open("wb"))

        def start(*command: str) -> None:
            process = subprocess.Popen(command, env=os.environ | slurm.variables, stdout=log, stderr=log)
            stack.callback(process.wait, 30)
            stack.callback(process.terminate)

        files = [f"--{kind}-file={folder}/munge.{kind}" for kind in ("key", "pid", "seed")]
        start("munged", "--foreground", "--force", f"--socket={folder}/munge.socket", *files)
        wait_until((folder / "munge.socket").exists, 10, "munged", log=folder / "log")
        start("slurmctld", "-D")
        start("slurmd", "-D", "-N", "localhost")
        stack.callback(slurm.run, "scancel", "--partition=main")
        wait_until(lambda: "idle\n" in slurm.run("sinfo", "-ho%T"), 20, "the node", every_s=0.2, log=folder / "log")
        yield slurm


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]
