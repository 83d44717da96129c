"""Reads this process's rank from the environment variables of torchrun or Slurm. Imports no torch."""

import hashlib
import os
import re
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from murmur.protocol.errors import OperatorError

# A Slurm job's port is derived from its id. These ports are below the range that Linux assigns automatically.
FIRST_PORT = 20_000
PORT_COUNT = 10_000


@dataclass(frozen=True, kw_only=True, slots=True)
class LaunchedRank:
    """The position that a launcher has assigned to this process.

    Attributes:
        rank: This process's number among all ranks.
        world: The number of ranks on all machines.
        local: This process's number among the ranks on its machine.
        local_world: The number of ranks on its machine.
        node: Its machine's number.
        nodes: The number of machines.
        host: The host of the key-value store where all ranks meet.
        port: That store's port.
        served: Whether the launcher runs that store. Otherwise rank 0 does.
        start: Identifies this start among those on its machine.
        scratch: The folder for its temporary files; by default the system's.
    """

    rank: int
    world: int
    local: int
    local_world: int
    node: int
    nodes: int
    host: str
    port: int
    served: bool = False
    start: str = ""
    scratch: Path | None = None

    @property
    def copies_folder(self) -> Path:
        """Where this node keeps a job's files, if it can't read the agent's folder."""
        node_identity = f"{self.host}:{self.port}/{self.start}/{self.node}"
        node_digest = hashlib.sha256(node_identity.encode()).hexdigest()[:16]
        return (self.scratch or Path(tempfile.gettempdir())) / f"murmur-{os.getuid()}-{node_digest}"


def read_launched_rank(environment: Mapping[str, str], rendezvous: str = "") -> LaunchedRank:
    """Return this process's position, from torchrun's variables or else from srun's.

    Args:
        environment: The environment variables.
        rendezvous: A "host:port" where rank 0 serves the store, instead of the launcher's address.

    Raises:
        OperatorError: Variables are missing or contradict each other, or `rendezvous` is malformed.
    """
    if "RANK" in environment:
        launched = _from_torchrun(environment, bool(rendezvous))
    elif "SLURM_PROCID" in environment:
        launched = _from_slurm(environment)
    else:
        raise OperatorError(
            "no launcher has set this process's rank: start it on every node with torchrun (--no-python murmur "
            "client ranks) or with srun, or name the agent's machine with --agent HOST"
        )

    if not 0 <= launched.rank < launched.world or not 0 <= launched.node < launched.nodes:
        raise OperatorError(
            f"rank {launched.rank} of {launched.world} on node {launched.node} of {launched.nodes} is impossible: "
            "check the launcher's variables"
        )
    if not rendezvous:
        return launched

    host, colon, port = rendezvous.rpartition(":")
    if not colon or not host or not port.isdecimal():
        raise OperatorError(f"--rendezvous {rendezvous} is not the host:port of rank 0's machine")
    return replace(launched, host=host, port=int(port), served=False)


def _from_torchrun(environment: Mapping[str, str], has_own_address: bool) -> LaunchedRank:
    """Read torchrun's variables. If the caller has its own address for the store, torchrun's is not required."""
    world = _read_number(environment, "WORLD_SIZE")
    local_world = _read_number(environment, "LOCAL_WORLD_SIZE")
    return LaunchedRank(
        rank=_read_number(environment, "RANK"),
        world=world,
        local=_read_number(environment, "LOCAL_RANK"),
        local_world=local_world,
        node=_read_number(environment, "GROUP_RANK"),
        nodes=_read_number(environment, "GROUP_WORLD_SIZE"),
        host="" if has_own_address else _read_text(environment, "MASTER_ADDR"),
        port=0 if has_own_address else _read_number(environment, "MASTER_PORT"),
        served=environment.get("TORCHELASTIC_USE_AGENT_STORE") == "True",
        start=f"{environment.get('TORCHELASTIC_RUN_ID', '')}/{environment.get('TORCHELASTIC_RESTART_COUNT', '0')}",
    )


def _from_slurm(environment: Mapping[str, str]) -> LaunchedRank:
    """Read srun's variables, preferring those of the job step. The store is on the first node."""
    job_id = _read_number(environment, "SLURM_JOB_ID")
    node = _read_number(environment, "SLURM_NODEID")
    node_list = environment.get("SLURM_STEP_NODELIST") or _read_text(
        environment, "SLURM_NODELIST", "SLURM_JOB_NODELIST"
    )
    tasks = tasks_per_node(_read_text(environment, "SLURM_STEP_TASKS_PER_NODE", "SLURM_TASKS_PER_NODE"))
    if node >= len(tasks):
        raise OperatorError(f"SLURM_NODEID is {node}, and SLURM_TASKS_PER_NODE lists {len(tasks)} nodes")
    return LaunchedRank(
        rank=_read_number(environment, "SLURM_PROCID"),
        world=_read_number(environment, "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS"),
        local=_read_number(environment, "SLURM_LOCALID"),
        local_world=tasks[node],
        node=node,
        nodes=len(tasks),
        host=first_host(node_list),
        port=FIRST_PORT + job_id % PORT_COUNT,
        start=f"{job_id}.{environment.get('SLURM_STEP_ID', '0')}",
    )


def first_host(names: str) -> str:
    """Return the first host in Slurm's list of nodes: "gpu[07-09,12],big1" gives "gpu07"."""
    first_entry = re.match(r"(?:[^\[,]|\[[^\]]*\])+", names)  # up to the first comma outside of brackets
    if first_entry is None:
        raise OperatorError(f"SLURM_NODELIST is {names!r}, which names no node")
    return re.sub(r"\[([^-,\]]*)[^\]]*\]", r"\1", first_entry[0])  # each bracket becomes its first number


def tasks_per_node(text: str) -> list[int]:
    """Return the number of tasks on each node from Slurm's format: "4(x2),1" gives [4, 4, 1]."""
    counts: list[int] = []
    for part in text.split(","):
        match = re.fullmatch(r"(\d+)(?:\(x(\d+)\))?", part.strip())
        if match is None:
            raise OperatorError(f"SLURM_TASKS_PER_NODE is {text!r}, and not of the form 4(x2),1")
        tasks = int(match[1])
        repetitions = int(match[2] or 1)
        counts += [tasks] * repetitions
    return counts


def _read_text(environment: Mapping[str, str], *names: str) -> str:
    """Return the first of these variables that is set and not empty; raise OperatorError if there is none."""
    for name in names:
        if value := environment.get(name):
            return value
    raise OperatorError(f"the launcher has not set {names[-1]}: start this with torchrun or srun")


def _read_number(environment: Mapping[str, str], *names: str) -> int:
    text = _read_text(environment, *names)
    if not text.isdecimal():
        raise OperatorError(f"{names[-1]} is {text!r}, not a number")
    return int(text)
