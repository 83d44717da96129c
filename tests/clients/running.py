"""Agents in threads, for tests of whole agents."""

import threading

from murmur.clients.agent.agent import Agent
from murmur.clients.identity import create_identity
from murmur.clients.settings import parse_settings

from ..waiting import wait_until
from .conftest import FakeTrainer

NAMES = ("alpha", "beta", "delta", "gamma")


class Running:
    """Agents in threads of this process, each in its own folder."""

    def __init__(self, folder, names=NAMES, policy=None, tasks=None):
        self.folder, self.agents, self.threads, self.errors = folder, {}, {}, []
        self.trainers = {name: FakeTrainer() for name in names}
        self.homes, identities = {}, {}
        for name in names:
            home = folder / name
            home.mkdir()
            values = {
                "name": name,
                "coordinator": "http://127.0.0.1:1",
                "policy": policy or {},
                "tasks": {"digits": {"reference": "digits:Digits"}} if tasks is None else tasks,
            }
            self.homes[name] = parse_settings(values, home)
            identities[name] = create_identity(home / "identity.pem")
        self.identities = identities

    def start(self, coordinator, *names):
        for name in names or self.homes:
            agent = Agent(
                self.homes[name], link=coordinator.link(name), make_trainer=lambda n, e, name=name: self.trainers[name]
            )
            self.agents[name] = agent
            self.threads[name] = threading.Thread(target=self._run, args=(agent,), daemon=True)
            self.threads[name].start()

    def _run(self, agent):
        try:
            agent.run()
        except Exception as error:
            self.errors.append(error)

    def stop(self):
        for agent in self.agents.values():
            agent.stop()
        for thread in self.threads.values():
            thread.join(60)
            assert not thread.is_alive()


def until(condition, what, seconds=20):
    wait_until(condition, seconds, what, every_s=0.01)
