"""Reads this process's rank from the environment variables of torchrun or Slurm. Imports no torch."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from murmur.protocol.errors import OperatorError

# for Slurm jobs without an address: below the range that Linux assigns automatically
FIRST_PORT = 20_000
PORTS = 10_000


@dataclass(frozen=True, kw_only=True, slots=True)
class LaunchedRank:
    """Rank `rank` of `world`: number `local` of `here` ranks on its machine, which is number `node` of `nodes`.

    host, port: of the store where all ranks meet. served: whether the launcher runs that store; otherwise rank 0 does.
    start: identifies this start, so that ranks ignore data of earlier ones.
    """

    rank: int
    world: int
    local: int
    here: int
    node: int
    nodes: int
    host: str
    port: int
    served: bool = False
    start: str = ""


def place(environment: Mapping[str, str], rendezvous: str = "") -> LaunchedRank:
    """This process's rank, from torchrun's variables, or else from srun's.

    rendezvous: "host:port" instead of the launcher's address. Raises OperatorError if variables are missing.
    """
    if "RANK" in environment:
        found = _of_torchrun(environment, bool(rendezvous))
    elif "SLURM_PROCID" in environment:
        found = _of_slurm(environment)
    else:
        raise OperatorError(
            "no launcher has set this process's rank: start it on every node with torchrun (--no-python murmur "
            "client ranks) or with srun"
        )
    if not 0 <= found.rank < found.world or not 0 <= found.node < found.nodes:
        raise OperatorError(
            f"rank {found.rank} of {found.world} on node {found.node} of {found.nodes} is impossible: check the "
            "launcher's variables"
        )
    host = found.host
    port = found.port
    served = found.served
    if rendezvous:
        host, colon, number = rendezvous.rpartition(":")
        if not colon or not host or not number.isdecimal():
            raise OperatorError(f"--rendezvous {rendezvous} is not the host:port of rank 0's machine")
        port = int(number)
        served = False
    return LaunchedRank(
        rank=found.rank, world=found.world, local=found.local, here=found.here, node=found.node, nodes=found.nodes,
        host=host, port=port, served=served, start=found.start,
    )  # fmt: skip


def _of_torchrun(environment: Mapping[str, str], met_elsewhere: bool) -> LaunchedRank:
    world = _number(environment, "WORLD_SIZE")
    here = _number(environment, "LOCAL_WORLD_SIZE")
    return LaunchedRank(
        rank=_number(environment, "RANK"),
        world=world,
        local=_number(environment, "LOCAL_RANK"),
        here=here,
        node=_number(environment, "GROUP_RANK"),
        nodes=_number(environment, "GROUP_WORLD_SIZE"),
        host="" if met_elsewhere else _text(environment, "MASTER_ADDR"),
        port=0 if met_elsewhere else _number(environment, "MASTER_PORT"),
        served=environment.get("TORCHELASTIC_USE_AGENT_STORE") == "True",
        start=f"{environment.get('TORCHELASTIC_RUN_ID', '')}/{environment.get('TORCHELASTIC_RESTART_COUNT', '0')}",
    )


def _of_slurm(environment: Mapping[str, str]) -> LaunchedRank:
    job = _number(environment, "SLURM_JOB_ID")
    node = _number(environment, "SLURM_NODEID")
    names = environment.get("SLURM_STEP_NODELIST") or _text(environment, "SLURM_NODELIST", "SLURM_JOB_NODELIST")
    tasks = tasks_per_node(_text(environment, "SLURM_STEP_TASKS_PER_NODE", "SLURM_TASKS_PER_NODE"))
    if node >= len(tasks):
        raise OperatorError(f"SLURM_NODEID is {node}, and SLURM_TASKS_PER_NODE lists {len(tasks)} nodes")
    return LaunchedRank(
        rank=_number(environment, "SLURM_PROCID"),
        world=_number(environment, "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS"),
        local=_number(environment, "SLURM_LOCALID"),
        here=tasks[node],
        node=node,
        nodes=len(tasks),
        host=first_host(names),
        port=FIRST_PORT + job % PORTS,
        start=f"{job}.{environment.get('SLURM_STEP_ID', '0')}",
    )


def first_host(names: str) -> str:
    """The first host in Slurm's list of nodes, as "gpu[07-09,12],big1": gpu07."""
    first = re.match(r"(?:[^\[,]|\[[^\]]*\])+", names)
    if first is None:
        raise OperatorError(f"SLURM_NODELIST is {names!r}, which names no node")
    return re.sub(r"\[([^-,\]]*)[^\]]*\]", r"\1", first[0])


def tasks_per_node(text: str) -> list[int]:
    """Number of tasks on each node in Slurm's format, as "4(x2),1": [4, 4, 1]."""
    found: list[int] = []
    for part in text.split(","):
        match = re.fullmatch(r"(\d+)(?:\(x(\d+)\))?", part.strip())
        if match is None:
            raise OperatorError(f"SLURM_TASKS_PER_NODE is {text!r}, and not of the form 4(x2),1")
        found += [int(match[1])] * int(match[2] or 1)
    return found


def _text(environment: Mapping[str, str], *names: str) -> str:
    for name in names:
        if value := environment.get(name):
            return value
    raise OperatorError(f"the launcher has not set {names[-1]}: start this with torchrun or srun")


def _number(environment: Mapping[str, str], *names: str) -> int:
    text = _text(environment, *names)
    if not text.isdecimal():
        raise OperatorError(f"{names[-1]} is {text!r}, not a number")
    return int(text)
