"""Agents of the harness that use the real code for masked rounds, with their journal on disk."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from murmur.clients.agent.failure_report import describe
from murmur.clients.agent.masked_round import MaskedPart
from murmur.clients.agent.peer_journal import PeerJournal
from murmur.clients.identity import Identity
from murmur.clients.settings import SitePolicy
from murmur.engine.task.job import Result
from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.messages import AnswerKind, Failure, Step, StepKind
from murmur.protocol.studies import MIN_PEOPLE, MIN_SITES
from murmur.protocol.tensors import read_layout, write_file

from .harness import Agent, World


class Member:
    """An agent with a journal. It answers each step like a real agent, and reports refusals."""

    def __init__(self, agent: Agent, folder: Path, partners: Mapping[str, bytes] | None = None) -> None:
        folder.mkdir()
        self.agent, self.folder = agent, folder
        self.memory = PeerJournal(folder)
        self.memory.remember_peers(partners or {})
        self.refused = ""

    def require_waiting(self, is_required: bool = True) -> None:
        """Change this setting of the site's policy, which also makes its rules for sums stricter."""
        self.memory.require(MIN_SITES, (), is_strict=is_required)
        self.agent.announce(require_waiting=is_required)

    def start(self, *, busy: bool = False) -> None:
        assert self.agent.poll(busy=busy) is not None, self.agent.name
        self.advertise()

    def advertise(self) -> None:
        agent, self.refused = self.agent, ""
        work, layout = agent.assignment, read_layout(agent.world.blobs.path(agent.assignment.model))
        self.layout = layout = work.sent_layout(layout)
        assert work.secure is not None
        self.part = MaskedPart(
            work,
            work.secure,
            layout,
            me=agent.name,
            identity=Identity(agent.key),
            policy=SitePolicy(),
            memory=self.memory,
        )
        agent.say(AnswerKind.ADVERT, self.part.advert())

    def go_on(self) -> None:
        """Answer the coordinator's next step, if there is one."""
        if self.refused or (step := self.agent.step()) is None or step.kind in (StepKind.DONE, StepKind.GONE):
            return
        try:
            self._answer(step)
        except PrivacyRefusal as error:
            self.refused = error.reason
            code, detail = describe(error, share="place")
            failure = Failure(fence=self.agent.assignment.fence, code=code, detail=detail)
            self.agent.world.conversation.fail(self.agent.name, self.agent.assignment.id, failure)

    def train(self, update: Path) -> Result:
        ones = {t.name: np.ones(t.shape, np.int64 if t.dtype == "I64" else np.float32) for t in self.layout.tensors}
        write_file(update, ones, self.layout.update())
        return Result(update=update, examples=MIN_PEOPLE, steps=1, metrics={}, seconds=0.1)

    def _answer(self, step: Step) -> None:
        if answer := self.part.answer(step):
            self.agent.say(*answer)
        elif step.kind is StepKind.INBOX:
            update, upload = self._files
            upload.write_bytes(b"".join(self.part.mask(self.train(update)).file_pieces()))
            self.agent.send(upload.read_bytes())

    @property
    def _files(self) -> tuple[Path, Path]:
        return self.folder / "update", self.folder / "upload"


def attempt(world: World, group: list[Member]) -> None:
    """One attempt from the cohort to its last possible step; the next tick computes the sum."""
    world.tick()
    for member in group:
        member.start()
    for _ in range(4):  # roster, inbox, survivors, reveal
        world.tick()
        for member in group:
            member.go_on()
