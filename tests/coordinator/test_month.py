"""A month in a consortium, on the injected clock: five sites, four overlapping runs and a study.

The coordinator, the masks and the schedules are real. The agents are models, which know why they are not working.
"""

import random
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from murmur.clients.hours import next_start
from murmur.protocol.availability import Availability, Wait
from murmur.protocol.messages import AgentInfo, Poll, Progress, StepKind
from murmur.protocol.reasons import Why

from .harness import MASKED, PLAIN, Agent, World, service

STEP_S, DAY = 7200, 12  # steps of a day
INFO = AgentInfo(version="test", tasks=("t", "study"))
NAMES = ("boston", "lyon", "oslo", "perth", "quito")
HOURS = {"lyon": (["mon-fri 18:00-08:00", "sat,sun"], "Europe/Paris"), "perth": (["20:00-06:00"], "Australia/Perth")}
RUNS = {  # by their first day. One attempt: no wait may use it.
    0: PLAIN | {"rounds": 12, "cohort": {"min": 3, "attempts": 1}},
    1: MASKED | {"rounds": 8, "cohort": {"min": 3, "attempts": 1}},
    2: MASKED | {"rounds": 3, "cohort": {"min": 5, "attempts": 1}},
    4: PLAIN | {"rounds": 4, "cohort": {"min": 5, "attempts": 1}},
    6: MASKED | {"task": "study", "rounds": 4, "cohort": {"min": 5, "attempts": 1, "clients": NAMES}},
}


def update_of(name: str, model: float) -> tuple[float, int]:
    """A site's update and weight: halfway to its own optimum."""
    return (NAMES.index(name) - model) / 2, NAMES.index(name) + 1


@dataclass
class Job:
    agent: Agent
    left: int  # steps of training
    steps: int = 0
    sent: bool = False

    def talk(self) -> bool | None:
        """Answer the coordinator; returns whether something happened, and None at the end."""
        agent, a, world = self.agent, self.agent.assignment, self.agent.world
        step = world.conversation.step(agent.name, a.id, a.fence, agent.seen or "")
        kind = step.kind if step else None
        if kind in (StepKind.DONE, StepKind.GONE):
            return None
        if not self.left and not self.sent and (kind is StepKind.INBOX or not a.secure):
            upload = agent.upload_masked if a.secure else agent.upload_plain
            self.sent = bool(upload(*update_of(agent.name, float(world.model(a.run)["b"][0]))))
            return True
        answer = {StepKind.ROSTER: agent.share, StepKind.SURVIVORS: agent.agree, StepKind.REVEAL: agent.reveal}.get(
            kind
        )
        if answer:
            answer()
        return bool(answer)


@dataclass
class Site:
    agent: Agent
    draw: random.Random
    asks: bool
    gone: str = ""  # stopped or shut_down
    jobs: dict[str, Job] = field(default_factory=dict)
    approves_at: dict[str, float] = field(default_factory=dict)

    @property
    def closed_until(self) -> str:
        return next_start(*HOURS.get(self.agent.name, ((), "")), self.agent.world.now)

    def queue(self, task: str) -> list[Job]:
        return [job for job in self.jobs.values() if job.left and job.agent.assignment.task == task]

    def truth(self, run: str) -> Why | None:
        if self.gone:
            return Why.STOPPED_BY_STAFF if self.gone == "stopped" else Why.AGENT_SHUT_DOWN
        if self.asks and self.approves_at.get(run, float("inf")) > self.agent.world.now:
            return Why.AWAITS_APPROVAL
        return Why.OUTSIDE_HOURS if self.closed_until else Why.BUSY if run in self.behind() else None

    def behind(self) -> list[str]:
        return [job.agent.assignment.run for task in INFO.tasks for job in self.queue(task)[1:]]

    def train(self) -> None:
        for task in INFO.tasks if not self.closed_until else ():
            for job in self.queue(task)[:1]:
                job.left, job.steps = job.left - 1, job.steps + 1

    def report(self) -> None:
        world = self.agent.world
        hours = Wait(code="hours", detail=self.closed_until) if self.closed_until else None
        decisions = {run: "approved" if at <= world.now else "waiting" for run, at in self.approves_at.items()}
        report = Availability(
            site=Wait(code=self.gone) if self.gone else hours,
            runs=dict.fromkeys(self.behind(), Wait(code="busy")),
            decisions=decisions if self.asks else None,
        )
        for request in service(world).report_availability(self.agent.name, report).requests:
            self.approves_at[request.run] = world.now + self.draw.uniform(1, 3) * 86_400

    def leave(self, how: str) -> None:
        self.gone, self.jobs = how, {}
        self.report()

    def work(self) -> bool:
        """Poll and answer; returns whether something happened."""
        world, name, moved = self.agent.world, self.agent.name, False
        busy = {id: Progress(phase="training", step=job.steps) for id, job in self.jobs.items()}
        if a := world.conversation.poll(name, Poll(info=INFO, busy=busy)).assignment:
            agent, moved = Agent(world=world, name=name, key=self.agent.key, work=a), True
            self.jobs[a.id] = Job(agent, left=1 if a.task == "study" else self.draw.randint(1, 4))
            if a.secure:
                agent.advert()
        for id, job in list(self.jobs.items()):
            if (talked := job.talk()) is None:
                del self.jobs[id]
            moved |= talked is not False
        if moved:
            self.report()
        return moved


@pytest.mark.release
@pytest.mark.parametrize("seed", [1, 2])
def test_no_run_fails_and_every_wait_has_its_true_cause(tmp_path: Path, seed: int):
    world, draw = World(tmp_path), random.Random(seed)
    sites = {name: Site(world.agent(name), draw, asks=name in ("boston", "lyon")) for name in NAMES}
    runs, causes, away = list[str](), set[Why | None](), draw.randint(7, 9) * DAY
    for step in range(31 * DAY):
        world.now += STEP_S
        if step % DAY == 0 and step // DAY in RUNS:
            # Each run has its own first model: sums of three and of five sites from one model would reveal two.
            runs.append(world.start(first_value=len(runs) / 8, **RUNS[step // DAY]))
        if draw.random() < 0.03:
            world.restart()
        for name, site in sites.items():
            if name == "quito" and away <= step < away + 7 * DAY:
                site.leave("shut_down")
            elif name == "oslo" and step % (3 * DAY) in range(9, 13):  # the staff stop it for a night
                site.leave("stopped")
            else:
                if draw.random() < 0.005:
                    site.leave("shut_down")
                site.gone = ""
                site.train()
                site.report()
        while sum([site.work() for site in sites.values() if not site.gone]) + ticked(world):
            world.now += 0.01
        details = [service(world).run(run, rounds=0) for run in runs]
        for detail in (d for d in details if not d.run.over):
            shown = {wait.client: wait.why.code for wait in detail.waits}
            assert detail.current and shown == expected(sites, detail), (seed, step, detail.run.id)
            causes |= {*shown.values()}
        if len(runs) == len(RUNS) and all(detail.run.over for detail in details):
            break
    assert [world.store.runs.view(run).state for run in runs] == ["finished"] * 5
    assert causes == {Why.AWAITS_APPROVAL, Why.OUTSIDE_HOURS, Why.BUSY, Why.STOPPED_BY_STAFF, Why.AGENT_SHUT_DOWN}
    assert all(track.lost == 0 for track in world.store.records.all().values())
    for number, run in enumerate(runs):
        alone = number / 8
        for version in world.store.runs.versions(run)[-2::-1]:
            updates = [update_of(name, alone) for name in version.who]
            alone += sum(value * weight for value, weight in updates) / sum(weight for _, weight in updates)
        assert world.model(run)["w"] == pytest.approx(alone, abs=1e-5)
    world.store.close()


def ticked(world: World) -> bool:
    before = world.store.events.newest()
    world.conductor.tick()
    world.conductor.tick()  # publishes the sums of the first
    return world.store.events.newest() != before


def expected(sites: dict[str, Site], detail) -> dict[str, Why]:
    """Before a round, all that can't start; in it, those of its clients that have not delivered and don't train."""
    selecting = detail.current.state == "selecting"
    names = sites if selecting else [a.client for a in detail.current.assignments if a.state == "working"]
    truth = {name: sites[name].truth(detail.run.id) for name in names}
    return {name: why for name, why in truth.items() if why and not (selecting and why is Why.BUSY)}
