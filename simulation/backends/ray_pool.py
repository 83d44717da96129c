"""The actors of a simulation on a Ray cluster: starts them, replaces lost ones, and ends them.

The clients are divided into a fixed number of *shards*. At first, each shard has its own actor. If that actor is lost,
the whole shard moves to another one, so that the round's sum is still added in the same order.
"""

import logging
import math
from collections.abc import Mapping, Sequence
from time import monotonic
from typing import Any

import torch

from murmur.protocol.errors import OperatorError

from .ray_actor import Actor, ActorSetup

log = logging.getLogger(__name__)

START_WARNING_S = 20.0  # a longer wait for the actors is logged; Ray takes 1 to 5 s to start one
REPLACEMENT_S = 60.0  # the longest wait for new actors after a loss
CLEAN_UP_S = 5.0  # the longest wait for actors to delete their files


class ActorPool:
    """An actor for each shard, each with one CPU and its share of a GPU, if there are any."""

    def __init__(self, ray: Any) -> None:
        """Start without actors. `ray` is the module, connected to a cluster."""
        self._ray = ray
        self._actors: list[Any] = []  # by shard; after a loss, one actor may have several

    @property
    def shards(self) -> int:
        return len(self._actors)

    def actor_of(self, shard: int) -> Any:
        return self._actors[shard]

    def start(self, workers: int, setup: ActorSetup) -> None:
        """Send the federation to the cluster, start this many actors (0: one per CPU), and wait until they run.

        Raises:
            OperatorError: Ray has too few CPUs, or can't serialize the federation.
        """
        cpus, gpu_share = self._capacity()
        if cpus < max(workers, 1):  # Ray would wait silently for more
            raise OperatorError(f"Ray has {cpus} CPUs, and each of {max(workers, 1)} workers needs one")

        try:
            self._setup_ref = self._ray.put(setup)
        except TypeError as error:
            cause = error.__cause__ or error  # Ray's own message repeats the whole object
            raise OperatorError(f"Ray cannot send the federation to its workers: {cause}") from None

        # Ray must not restart an actor by itself, because its clients would lose their attributes unnoticed.
        self._actor_class = self._ray.remote(num_cpus=1, num_gpus=gpu_share, max_restarts=0)(Actor)
        self._actors += [self._actor_class.remote(self._setup_ref) for _ in range(workers or cpus)]
        self._wait_for_actors()
        self._warn_of_unused_gpus(gpu_share)

    def replace(self, failed_actor: Any) -> list[int]:
        """Move the shards of this actor, and of all others that no longer answer, and return these shards.

        They get new actors if the cluster has free CPUs. Otherwise they go to the actors with the fewest shards.

        Raises:
            OperatorError: No actor is left, and none can be started.
        """
        self._ray.kill(failed_actor)  # it may only be unreachable
        others = [actor for actor in dict.fromkeys(self._actors) if actor != failed_actor]
        survivors = [actor for actor in others if self._answers(actor)]
        lost_shards = [shard for shard, actor in enumerate(self._actors) if actor not in survivors]

        available = self._start_replacements(len(lost_shards), len(survivors)) + survivors
        if not available:
            raise OperatorError("Ray lost all workers, and has no free CPU for a new one")
        for shard in lost_shards:
            self._actors[shard] = min(available, key=self._actors.count)
        return lost_shards

    def close(self) -> None:
        """End the actors."""
        actors = list(dict.fromkeys(self._actors))
        cleanups = [actor.clean_up.remote() for actor in actors]
        if cleanups:
            self._ray.wait(cleanups, num_returns=len(cleanups), timeout=CLEAN_UP_S)
        for actor in actors:
            self._ray.kill(actor)
        self._actors.clear()

    def _capacity(self) -> tuple[int, float]:
        return capacity([node["Resources"] for node in self._ray.nodes() if node["Alive"]])

    def _answers(self, actor: Any) -> bool:
        """Return whether an actor still runs, once it has finished its earlier calls. If not, end it for certain."""
        try:
            self._ray.get(actor.ready.remote())
        except self._ray.exceptions.RayError:
            self._ray.kill(actor)
            return False
        return True

    def _start_replacements(self, wanted: int, running: int) -> list[Any]:
        """Start up to `wanted` actors in addition to those that are running, and return the ones that get a CPU."""
        cpus, _ = self._capacity()
        actors = [self._actor_class.remote(self._setup_ref) for _ in range(min(wanted, cpus - running))]
        actors_by_call = {actor.ready.remote(): actor for actor in actors}

        # Ray may report a lost actor before its lost machine. Then the CPUs that were counted above disappear.
        deadline = monotonic() + REPLACEMENT_S
        waiting = list(actors_by_call)
        while waiting and monotonic() < deadline and self._capacity()[0] >= cpus:
            _, waiting = self._ray.wait(waiting, num_returns=len(waiting), timeout=1)

        for call in waiting:
            self._ray.kill(actors_by_call.pop(call))
        return list(actors_by_call.values())

    def _wait_for_actors(self) -> None:
        """Wait until all actors have their CPU; log it if other work on the cluster delays them."""
        starting = [actor.ready.remote() for actor in self._actors]
        _, missing = self._ray.wait(starting, num_returns=len(starting), timeout=START_WARNING_S)
        if missing:
            log.warning("Ray is busy: waiting for workers", extra={"missing": len(missing), "workers": len(starting)})
            self._ray.wait(starting, num_returns=len(starting))

    def _warn_of_unused_gpus(self, gpu_share: float) -> None:
        """Warn if actors train on CPUs although this machine or the cluster has a GPU."""
        if not gpu_share and not torch.cuda.is_available():
            return
        try:
            uses_gpu = self._ray.get([actor.uses_gpu.remote() for actor in self._actors])
        except self._ray.exceptions.RayError:  # the first round reports a lost actor with its clients
            return

        if all(uses_gpu):
            return
        if gpu_share:
            why = "their PyTorch finds no GPU: install a CUDA build on the cluster's machines"
        else:
            why = "the cluster has no GPUs: start Ray with --num-gpus"
        log.warning(f"{uses_gpu.count(False)} of {len(uses_gpu)} workers train on CPUs, because {why}")


def capacity(nodes: Sequence[Mapping[str, float]]) -> tuple[int, float]:
    """Return the number of workers that fit on a cluster, and each one's share of a GPU.

    If some machines have GPUs, only those are used. Each GPU serves as many workers as its machine has CPUs for it.

    Args:
        nodes: The resources of each machine, with the keys "CPU" and "GPU".
    """
    gpu_nodes = [node for node in nodes if node.get("GPU")]
    cpus = sum(int(node.get("CPU", 0)) for node in gpu_nodes or nodes)
    if not gpu_nodes:
        return cpus, 0
    workers_per_gpu = [math.ceil(node.get("CPU", 0) / node["GPU"]) for node in gpu_nodes]
    return cpus, 1 / max(1, *workers_per_gpu)
