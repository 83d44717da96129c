"""Agents of the harness that use the real code for masked rounds, with their journal on disk."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from murmur.clients.agent.masked_round import MaskedPart
from murmur.clients.agent.peer_journal import PeerJournal
from murmur.clients.identity import Identity
from murmur.clients.settings import SitePolicy
from murmur.engine.task.job import Result
from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.messages import AnswerKind, Failure, StepKind
from murmur.protocol.tensors import read_layout, write_file

from .harness import Agent, World


class Member:
    """An agent with a journal. It answers each step like a real agent, and reports refusals."""

    def __init__(self, agent: Agent, folder: Path) -> None:
        folder.mkdir()
        self.agent, self.folder = agent, folder
        self.memory = PeerJournal(folder)
        self.refused = ""

    def start(self, *, busy: bool = False) -> None:
        agent, self.refused = self.agent, ""
        assert agent.poll(busy=busy) is not None, agent.name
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
            found = self.part.answer(step)
        except PrivacyRefusal as error:
            self.refused = error.reason
            told = Failure(fence=self.agent.assignment.fence, code=f"privacy_refusal:{error.reason}", detail="")
            self.agent.world.conversation.fail(self.agent.name, self.agent.assignment.id, told)
            return
        if found is not None:
            self.agent.say(*found)
        elif step.kind is StepKind.INBOX:
            layout, update, upload = self.layout, *self._files
            write_file(
                update,
                {t.name: np.ones(t.shape, np.int64 if t.dtype == "I64" else np.float32) for t in layout.tensors},
                layout.update(),
            )
            self.part.write(upload, Result(update=update, examples=1, steps=1, metrics={}, seconds=0.1))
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
