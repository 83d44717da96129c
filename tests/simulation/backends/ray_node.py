"""A node of the cluster in `test_ray_nodes.py`: `python ray_node.py FOLDER ADDRESS HEAD_ADDRESS`.

The head also runs two simulations, and writes their models to FOLDER. In the second one, the other node halts in the
middle of round 2 and waits to be killed.

This does not use `ray start`, which looks for a route to a public address even if it is given its own.
"""

import os
import sys
import time
from pathlib import Path
from typing import Any

PORT = 6379
HOME = Path("/dev/shm/home")  # each node has its own /dev/shm
# Ray needs half a minute by default to give up on a silent node.
HEALTH_CHECKS = {"health_check_period_ms": 500, "health_check_timeout_ms": 1500, "health_check_failure_threshold": 3}


def keep_ray_offline() -> None:
    """Stop Ray from contacting anything but the cluster. Call this before Ray is imported."""
    assert "ray" not in sys.modules
    os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
    os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # otherwise Ray looks for a route to a public address

    # Without this file, Ray asks the metadata services of clouds where it runs, even with usage statistics off.
    # The node writes it itself, because its mounts may hide the test's folders.
    HOME.mkdir()
    os.environ["HOME"] = str(HOME)
    Path("~/ray_bootstrap_config.yaml").expanduser().write_text("provider: {type: local}")


def start_node(address: str, head_address: str) -> Any:
    """Start a node with one CPU."""
    keep_ray_offline()
    from ray._private.node import Node
    from ray._private.parameter import RayParams

    is_head = address == head_address
    options: dict[str, Any] = {"gcs_address": f"{head_address}:{PORT}"}
    if is_head:
        options = {"gcs_server_port": PORT, "no_monitor": True, "_system_config": HEALTH_CHECKS}

    parameters = RayParams(
        node_ip_address=address,
        num_cpus=1,
        object_store_memory=100_000_000,
        temp_dir=str(HOME / "ray"),
        include_dashboard=False,
        include_log_monitor=False,
        **options,
    )
    # Without `ray_init_cluster`, the head tells Ray's makers that usage statistics are off.
    return Node(parameters, head=is_head, ray_init_cluster=is_head, spawn_reaper=False)


def simulate_twice(folder: Path, head_address: str) -> None:
    import ray

    from murmur.simulation import simulate
    from tasks import Line, lines

    class Halting(Line):
        def loss(self, output: Any, target: Any) -> Any:
            # A client with 8 rows is never the first of its actor, so others have already written their new state.
            if len(self.x) == 8 and os.environ["NODE_ADDRESS"] != head_address and (folder / "halt").exists():
                (folder / "halted").touch()
                time.sleep(60)
            return super().loss(output, target)

    def halt_in_next_round(*_: Any) -> None:
        (folder / "halt").touch()

    ray.init(f"{head_address}:{PORT}", log_to_driver=False)
    while len(ray.nodes()) < 2:
        time.sleep(0.1)

    for name, on_round in (("uninterrupted", None), ("interrupted", halt_in_next_round)):
        history = simulate(
            lines(Halting, 7),
            strategy={"name": "scaffold"},
            train={"batch_size": 4, "lr": 0.05},
            rounds=3,
            backend="ray",
            on_round=on_round,
        )
        history.save(folder / f"{name}.safetensors")
    ray.shutdown()  # before the node ends, which would end this process with an error


def main(folder: Path, address: str, head_address: str) -> None:
    os.environ["NODE_ADDRESS"] = address  # for the actors
    node = start_node(address, head_address)
    if node.head:
        (folder / "head-started").touch()
        simulate_twice(folder, head_address)
    else:
        time.sleep(300)


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
