"""A script without DDP trains in a site's first process, while the others wait."""

from dataclasses import replace
from pathlib import Path
from threading import Timer

import pytest

from murmur.clients.trainer.trainer import Trainer
from murmur.engine.task.job import Job
from murmur.protocol.recipes.training import Train
from tests.scripts import TRAIN, write

pytestmark = pytest.mark.slow

WITH_REPORT = TRAIN.replace(", evaluate=test", "").replace("scheduler.step()", "murmur.report(**test())")
# torchmetrics would wait for the idle process if it saw a group.
WITH_REPORT = WITH_REPORT.replace("steps += 1", "steps += 1; assert not torch.distributed.is_initialized()")


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("source", [TRAIN, WITH_REPORT], ids=["evaluate", "report"])
def test_only_the_first_process_starts_the_script_again(source: str, tmp_path: Path):
    version = tmp_path / "version"
    settings = {"train": Train(), "mu": 0.0, "metrics": (), "seed": 0, "client": "a", "round": 1}
    create = Job(id="create", kind="create", model=version, update=version, random_only=False, **settings)
    train = replace(create, kind="train", update=tmp_path / "update")

    with Trainer(str(write(tmp_path, source)), {}, processes=2, workdir=tmp_path) as trainer:
        end_a_hang = Timer(120, trainer.cancel)
        end_a_hang.daemon = True
        end_a_hang.start()
        trainer.run(create)
        jobs = (replace(train, id="first"), replace(train, id="repeated"), replace(train, id="other", run="other"))
        assert [trainer.run(job).steps for job in jobs] == [5, 5, 5]
        end_a_hang.cancel()
