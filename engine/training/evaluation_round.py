"""A round of an evaluation at a site. The models run in the first one, and their predictions stay in its state."""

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
from murmur.protocol.row_hashes import read_splits
from murmur.protocol.site_errors import OTHER_TEST_EXAMPLES

from ..model.local_state import LOCAL, read_local_state
from ..session import Session
from ..shared.tasks import sharer_of
from ..task.job import Job, Result
from ..task.task import Task
from .custom_algorithm import EngineSite
from .predictions import predict
from .progress_watch import Watch
from .site_rows import KnownRows, known_rows
from .unseen_examples import Predicted, without_known_people


def evaluation_round(
    algorithm: Algorithm, question: Question, task: Task, job: Job, session: Session, watch: Watch
) -> Result:
    """Run one round of an evaluation, and write the sums that the algorithm sends.

    In round 1, the version holds the files of the models to evaluate. They are run once, and their predictions stay in
    the site's state, from which the algorithm computes its sums in every round. The result of round 1 also has the
    site's own scores, which are not sent.

    If the second model has other code, a job with that code predicts for it first.
    """
    started = monotonic()
    scores = ""
    known = KnownRows(np.zeros(0, bool))
    without_local_parts = replace(job, own=None)
    # Round 1 is given the state of the first model's training, for its local parts. The evaluation keeps none of that.
    site = EngineSite(algorithm, without_local_parts if job.round == 1 else job, session, has_model=False)

    if job.round == 1:
        # `site.before` has the version's tensors; here, each is the bytes of one model's file.
        first_file, second_file = MODELS

        def predict_second() -> Predicted:
            second_job = replace(without_local_parts, trained_rows=job.trained_rows_against)
            return _load_and_predict(site.before[second_file], question.against, task, second_job, session, watch)

        if job.only_predicts:
            second = predict_second()
            if session.ranks.rank == 0:
                second.write(job.update)
            return Result(update=job.update, examples=0, steps=0, metrics={}, seconds=monotonic() - started)

        of_models = [_load_and_predict(site.before[first_file], question.model, task, job, session, watch)]
        if question.against:
            of_models.append(Predicted.read(job.predictions) if job.predictions else predict_second())
        if job.predictions or sharer_of(task):
            _require_same_examples(of_models[0].predictions, of_models[-1].predictions)
        predictions, known = without_known_people(of_models)
        # "people" numbers the person of each example, so that intervals count people.
        site.state = {"kind": predictions[0].kind, "people": torch.from_numpy(predictions[0].people)}
        site.state["knows_people"] = predictions[0].people_known == "all"
        site.state["predicted"] = torch.from_numpy(np.stack([of_model.predicted for of_model in predictions]))
        # A local state must not contain NaN, so missing labels are stored as a mask.
        actual = torch.from_numpy(np.stack([of_model.actual for of_model in predictions]))
        site.state["unlabelled"] = actual.isnan()
        site.state["actual"] = actual.nan_to_num()
        # The site's own scores: the first model's metrics, compared with the second model if there is one.
        scores = measure(*predictions).model_dump_json()

    # The policy's limits on what the sums may reveal, and whether the site shares its own results.
    site.state |= job.disclosure
    site.work(examples=0)  # runs the algorithm, which writes its sums as the update and stores the state
    result = Result(update=job.update, examples=0, steps=0, metrics={}, seconds=monotonic() - started, scores=scores)
    return replace(result, known_test_rows=int(known.is_known.sum()), may_know_test_rows=known.may_be_more)


def _require_same_examples(first: Predictions, second: Predictions) -> None:
    has_same_people = np.array_equal(first.people, second.people)
    has_same_targets = first.kind == second.kind and np.array_equal(first.actual, second.actual, equal_nan=True)
    if not has_same_people or not has_same_targets:
        raise OperatorError(OTHER_TEST_EXAMPLES).without_data()


def _load_and_predict(file: Tensor, sha256: str, task: Task, job: Job, session: Session, watch: Watch) -> Predicted:
    """Load a model from the bytes of its file, and return its predictions for the site's data.

    Raises:
        PeerError: The bytes do not have the given hash.
        OperatorError: The task has local parts, and the site has none for this model.
    """
    model_bytes = file.numpy().data
    if hashlib.sha256(model_bytes).hexdigest() != sha256:
        raise PeerError("the model does not have the SHA-256 that the run names")

    with TemporaryDirectory(dir=job.update.parent) as folder:
        model_path = Path(folder, "model.safetensors")
        model_path.write_bytes(model_bytes)
        session.load(task, replace(job, model=model_path))

    if session.model.local and not (job.own and read_local_state(job.own, LOCAL)):
        raise OperatorError(
            "the task has local parts, and this site has none for this model: evaluate the last version of a run at "
            "the sites that trained it, without --against"
        ).without_data()
    predictions = predict(session, job, watch)

    examples = len(predictions.people)
    if job.trained_rows is None or session.ranks.rank:  # only the first rank's sums count
        return Predicted(predictions, KnownRows(np.zeros(examples, bool)))
    train, test = (session.loaded.rows(split, job.row_key) for split in ("train", "test"))
    return Predicted(predictions, known_rows(read_splits(job.trained_rows).values(), train, test, examples))
