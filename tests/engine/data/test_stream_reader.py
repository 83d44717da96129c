import itertools

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from murmur import Algorithm, simulate
from murmur.clients.trainer.trainer import Trainer
from murmur.engine.model.files import map_tensors
from murmur.engine.task.job import Cancelled
from murmur.protocol.tensors import read_layout

from .. import batch_making_tasks
from ..batch_making_tasks import (
    Counting,
    Numbered,
    Resumable,
    SharedCursor,
    Shuffled,
    ShuffledStream,
    Site,
    example,
    streamed,
)

pytestmark = pytest.mark.slow


def flat(batches):
    return [row for batch in batches for row in batch]


def rounds(site, count, **changes):
    return [batch for round in range(1, count + 1) for batch in site.train(round, **changes)]


@pytest.mark.release
@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("workers", [0, 1])
def test_rounds_of_steps_take_the_batches_of_a_plain_loop(drop_last, workers, tmp_path):
    site = Site(tmp_path, streamed(Counting(23), 23, workers=workers), steps=4, batch_size=5, drop_last=drop_last)
    loader = DataLoader(Counting(23), batch_size=5, drop_last=drop_last)
    plain = [target.flatten().int().tolist() for _ in range(4) for _, target in loader]
    assert rounds(site, 4) == plain[:16]


def test_short_epochs_continue_to_the_end_of_the_stream_and_start_again(tmp_path):
    stream = Counting(25)
    assert flat(rounds(Site(tmp_path, streamed(stream, 10), batch_size=5), 4)) == [*range(25), *range(15)]
    assert stream.readings[-2:] == [0, 1]


@pytest.mark.release
@pytest.mark.parametrize("workers", [0, 1])
def test_an_endless_stream_is_read_only_once(workers, tmp_path):
    stream = Counting()
    site = Site(tmp_path, streamed(stream, 10, workers=workers), epochs=2, batch_size=5)
    site.train(1)
    stream.rows_read = 0
    assert flat(site.train(2) + site.train(3)) == list(range(20, 60))
    assert stream.rows_read == 40


@pytest.mark.release
def test_an_open_file_is_not_shared_with_a_loader_process(tmp_path):
    file = tmp_path / "rows"
    file.write_bytes(bytes(range(100)))

    class FromFile(Counting):
        def __iter__(self):
            with file.open("rb", buffering=0) as rows:
                while row := rows.read(1):
                    yield example(row[0])

    site = Site(tmp_path, streamed(FromFile(), 100, workers=1), steps=1, batch_size=5)
    assert flat(rounds(site, 3)) == list(range(15))


def test_a_loader_with_its_own_generator_repeats_the_first_round(tmp_path):
    class Loader:
        shuffles = 0

        def __iter__(self):
            self.shuffles += 1
            return map(example, torch.randperm(20, generator=torch.Generator().manual_seed(self.shuffles)).tolist())

        def state_dict(self):
            return {"shuffles": self.shuffles}

        def load_state_dict(self, state):
            self.shuffles = state["shuffles"]

    site = Site(tmp_path, streamed(Loader(), 20))
    assert site.train(1) == site.train(1)


def test_a_round_continues_where_the_time_limit_ended_the_last_one(tmp_path):
    site = Site(tmp_path, streamed(Counting(10), 10), batch_size=4)
    assert rounds(site, 2, train_s=1e-9) == [[0, 1, 2, 3], [4, 5, 6, 7]]
    assert site.train(3) == [[8, 9], [0, 1, 2, 3], [4, 5, 6, 7]]


def test_a_site_that_skips_rounds_skips_no_rows(tmp_path):
    site = Site(tmp_path, streamed(Counting(), 100), steps=1, batch_size=2)
    assert site.train(3) + site.train(9) == [[0, 1], [2, 3]]


def test_a_single_last_example_joins_its_batch_for_batch_norm_in_every_round(tmp_path):
    task = streamed(Counting(9), 9, model=lambda: nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1)))
    assert rounds(Site(tmp_path, task, batch_size=4), 2) == [[0, 1, 2, 3], [4, 5, 6, 7, 8]] * 2


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("kind", [Counting, Shuffled, SharedCursor, Resumable])
def test_a_repeated_round_and_a_restart_give_the_same_update(kind, tmp_path):
    site = Site(tmp_path, streamed(kind(30), 30), steps=2, batch_size=5)
    seen = []
    for round in range(1, 6):
        batches = site.train(round)
        update = site.update
        assert (site.train(round), site.update) == (batches, update)
        site.restart(streamed(kind(30), 30))
        assert (site.train(round), site.update) == (batches, update)
        seen += flat(batches)
    assert sorted(seen[:30]) == list(range(30))


def test_a_stream_with_a_state_is_not_read_again_after_a_restart(tmp_path):
    site = Site(tmp_path, streamed(Resumable(1000), 1000), steps=2, batch_size=50)
    rounds(site, 3)
    stream = Resumable(1000)
    site.restart(streamed(stream, 1000))
    assert flat(site.train(4)) == list(range(300, 400))
    assert stream.rows_read < 200  # with the trial passes


@pytest.mark.parametrize("kind", [Shuffled, Resumable])
def test_a_later_round_resumes_from_its_checkpoint(kind, tmp_path, waits):
    site = Site(tmp_path, streamed(kind(23), 23), steps=4, batch_size=5)
    site.train(1)
    batches = site.train(2)
    update = site.update

    checkpoints = {"checkpoint": tmp_path / "checkpoints", "checkpoint_s": 1e-9, "digest": "0" * 64}
    questions = itertools.count()
    with pytest.raises(Cancelled):
        site.train(2, stop=lambda: next(questions) == 2, **checkpoints)
    site.restart(streamed(kind(23), 23))
    assert (site.train(2, **checkpoints), site.update) == (batches[2:], update)


@pytest.mark.parametrize("kind", [Counting, SharedCursor, Resumable])
def test_other_readers_do_not_move_the_position(kind, tmp_path):
    site = Site(tmp_path, streamed(kind(100), 100), steps=2, batch_size=5)
    seen = []
    for round in range(1, 4):
        seen += flat(site.train(round))
        site.session.data("train")[3]
    assert seen == list(range(30))


def test_each_evaluation_reads_a_stream_with_a_state_from_its_beginning(tmp_path):
    site = Site(tmp_path, Numbered(test=Resumable(10), examples=lambda split: 10))
    rounds(site, 2, kind="evaluate")
    assert site.result.metrics["loss"][1] == 10


def test_an_algorithm_that_trains_twice_and_measures_continues_in_the_stream():
    seen = []

    class Twice(Algorithm):
        def work(self, site):
            for _ in range(2):
                site.train(term=self.record)
                site.loss("train")
            return site.change

        def record(self, inputs, target, output):
            seen.extend(target.flatten().int().tolist())
            return output.sum() * 0

    train = {"steps": 1, "batch_size": 5, "lr": 1e-4}
    simulate([streamed(SharedCursor(100), 100)], algorithm=Twice(), rounds=3, train=train)
    assert seen == list(range(30))


@pytest.mark.release
def test_two_ranks_continue_a_shuffled_stream_as_one_does(tmp_path):
    def weights(job):
        return torch.cat([tensor.flatten() for tensor in map_tensors(job.update, read_layout(job.update)).values()])

    alone, together = (Site(tmp_path / name, ShuffledStream(), steps=3, batch_size=5, lr=0.01) for name in "ab")
    with Trainer(f"{batch_making_tasks.__file__}:ShuffledStream", {}, processes=2, workdir=tmp_path) as trainer:
        for round in (1, 2, 2, 3):
            alone.train(round)
            job = together.job(round)
            trainer.run(job)
            together.keep_state(job)
            torch.testing.assert_close(weights(job), weights(alone.first_job))
