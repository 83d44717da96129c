"""A round of an evaluation at a site. The models run in the first one, and their predictions stay in its state."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic

import numpy as np
import torch
from torch import Tensor

from murmur.aggregation.algorithm.base import Algorithm
from murmur.protocol.errors import OperatorError, PeerError
from murmur.protocol.evaluation.pooling import measure
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.evaluation.question import MODELS, Question

from ...job import Job, Result
from ...task import Task
from ..model.local_state import LOCAL, read_own
from ..predictions import predict
from ..progress_watch import Watch
from ..session import Session
from .custom_algorithm import EngineSite


def evaluation_round(
    algorithm: Algorithm, question: Question, task: Task, job: Job, session: Session, watch: Watch
) -> Result:
    """Write what the algorithm sends. The result of round 1 has the site's own scores, which are not sent."""
    started = monotonic()
    scores = ""
    session.set_task(task)
    site = EngineSite(algorithm, job, session, has_model=False)
    if job.round == 1:
        files = zip(MODELS, (question.model, question.against), (job.own, None), strict=True)
        models = [
            _run(site.before[name], sha, task, replace(job, own=own), session, watch) for name, sha, own in files if sha
        ]
        site.state = {"kind": models[0].kind, "people": torch.from_numpy(models[0].people)}
        for name in ("predicted", "actual"):
            site.state[name] = torch.from_numpy(np.stack([getattr(model, name) for model in models]))
        scores = measure(*models).model_dump_json()
    site.state |= job.disclosure
    site.work(0)
    return Result(update=job.update, examples=0, steps=0, metrics={}, seconds=monotonic() - started, scores=scores)


def _run(file: Tensor, sha256: str, task: Task, job: Job, session: Session, watch: Watch) -> Predictions:
    data = file.cpu().numpy().data
    if hashlib.sha256(data).hexdigest() != sha256:
        raise PeerError("the model does not have the SHA-256 that the run names")
    with TemporaryDirectory(dir=job.update.parent) as folder:
        (model := Path(folder, "model.safetensors")).write_bytes(data)
        session.load(task, replace(job, model=model))
    if session.model.local and not (job.own and read_own(job.own, LOCAL)):
        raise OperatorError(
            "the task has local parts, and this site has none for this model: evaluate the last version of a run at "
            "the sites that trained it, without --against"
        ).without_data()
    return predict(session, job, watch)
