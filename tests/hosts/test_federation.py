"""A masked run on separate hosts, with the manual's commands, through a partition and a power loss."""

import json
import re
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import murmur
from murmur.protocol.recipe import load_recipe

from ..waiting import wait_until
from . import squid, task
from .network import Host, Network

SITES = ("bern", "lyon", "oslo")
MACHINES = """MURMUR_CLIENT_MACHINES='["gpu2"]'"""
RECIPE = """
name = "line"
task = "line"
rounds = 3
seed = 1
strategy.name = "scaffold"  # it keeps local state, which the second machine needs too
train = {lr = 0.05, batch_size = 8, epochs = 1}
"""


def install(host: Host, site: str) -> None:
    number = SITES.index(site)
    host.write("task.py", Path(task.__file__).read_text())
    rows = np.random.default_rng(number).normal(number / 2, size=(24 + 16 * number, 4))
    host.write("rows.txt", "\n".join(" ".join(map(str, row)) for row in rows))


def start_federation(network: Network, *, at_lyon: str) -> Host:
    """Start a coordinator and three agents, with oslo behind Squid, and return the coordinator's host."""
    hub, proxy, gpu2, *sites = map(network.power_on, ("hub", "proxy", "gpu2", *SITES))
    hub.write("task.py", Path(task.__file__).read_text())
    hub.write("recipe.toml", RECIPE)
    hub.start("murmur coordinator serve --public-host hub.test --port 443", "serve")
    squid.start(proxy)
    squid.allow_only_proxy(network.hosts["oslo"], hub)
    install(gpu2, "lyon")
    hub.wait_for("serve", "sign in")

    invitations = hub.run("murmur coordinator invite bern lyon oslo --task line=task.py:Line --start")
    variables = {"bern": "", "lyon": at_lyon, "oslo": f"HTTPS_PROXY={squid.URL}"}
    for site, line in zip(sites, re.findall("^murmur .*", invitations, re.MULTILINE), strict=True):
        install(site, site.name)
        site.start(f"env {variables[site.name]} {line} <<<y", "agent")
    for site in sites:
        site.wait_for("agent", "waiting for an admin")

    for listed in json.loads(hub.run("murmur coordinator clients --json")):
        assert listed["fingerprint"] in network.hosts[listed["id"]].log("agent")
    hub.run("yes | murmur coordinator approve bern lyon oslo")
    return hub


def assert_model_of_simulation(network: Network) -> None:
    hub = network.hosts["hub"]
    hub.wait_for("run", "is finished")
    hub.run("murmur model pull line --out model.safetensors")
    assert all("masked=True" in network.hosts[site].log("agent") for site in SITES)

    tasks = {site: task.Line(str(network.hosts[site].home / "rows.txt")) for site in SITES}
    recipe = load_recipe(hub.home / "recipe.toml")
    simulated = murmur.simulate(tasks, recipe, secure="real", backend="sequential")  # masks change SCAFFOLD's rule
    model = load_file(hub.home / "model.safetensors")
    for name, expected in simulated.state_dict().items():
        torch.testing.assert_close(model[name], expected, atol=1e-4, rtol=0)


@pytest.mark.release
def test_squid_and_two_machines_give_the_simulated_model_through_a_partition_and_a_power_loss(network: Network):
    hub = start_federation(network, at_lyon=MACHINES)
    lyon, oslo, gpu2 = (network.hosts[name] for name in ("lyon", "oslo", "gpu2"))
    (join_command,) = set(re.findall("murmur client ranks --agent lyon --secret machines.secret", lyon.log("agent")))
    gpu2.write("machines.secret", (lyon.home / "murmur-client/machines.secret").read_text())
    gpu2.start(join_command, "ranks")
    for host in (gpu2, oslo):
        host.write("hold", "")
    hub.start("murmur run start recipe.toml --task task.py:Line --watch", "run")
    for host in (gpu2, oslo):
        wait_until((host.home / "held").exists, 180, f"training on {host.name}")

    network.cut(oslo)
    network.power_off(gpu2)
    for host in (gpu2, oslo):
        (host.home / "hold").unlink()
    lyon.wait_for("agent", "a machine is gone machine=gpu2")
    assert "gpu2 has not joined" in lyon.attempt(f"{MACHINES} murmur client status").stdout
    oslo.wait_for("agent", "coordinator not available")
    assert "through the proxy" in oslo.log("agent")

    (copy_of_model,) = gpu2.folder.glob("tmp/murmur-ranks-*/*/received-model")

    network.reconnect(oslo)
    network.power_on("gpu2").start(join_command, "ranks")
    assert_model_of_simulation(network)
    assert not copy_of_model.exists()
    assert re.findall(r"training done .*\.(\d)\.\d+\.oslo.* steps=7", oslo.log("agent")) == ["1", "2", "3"]


@pytest.mark.release
def test_torchrun_trains_on_hosts_whose_names_are_loopback(network: Network):
    hub = start_federation(network, at_lyon="MURMUR_CLIENT_NODES=2")
    for number, name in enumerate(("lyon", "gpu2")):
        torchrun = f"torchrun --nnodes 2 --nproc-per-node 1 --node-rank {number} --master-addr lyon"
        network.hosts[name].start(f"{torchrun} --no-python murmur client ranks", "ranks")
    hub.start("murmur run start recipe.toml --task task.py:Line --watch", "run")
    assert_model_of_simulation(network)
