"""Tests train.drop_last and a task's sampling_weights."""

from collections import Counter

import numpy as np
import pytest
import torch
from torch import nn

from murmur import simulate
from murmur.engine.data.sampling import sampler_for
from murmur.engine.data.sources import Sets
from murmur.engine.inspect import dry_run
from murmur.engine.task_share import create_share
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.recipes.privacy import Dp
from murmur.protocol.recipes.training import Mixture
from murmur.simulation.baselines import _Pooled

from ..batch_making_tasks import Counting, Numbered, Site, streamed, table


def weighted(data, weights, **members):
    return Numbered(data, sampling_weights=lambda split: weights, **members)


def counts(batches):
    return Counter(row for batch in batches for row in batch)


def test_drop_last_leaves_out_only_the_smaller_last_batch(tmp_path):
    task = Numbered(table(10), table(7))
    every_batch = Site(tmp_path, task, batch_size=4, epochs=2).train(1)
    site = Site(tmp_path, task, batch_size=4, epochs=2, drop_last=True)
    assert site.train(1) == [batch for batch in every_batch if len(batch) == 4]
    assert (site.result.steps, site.result.examples, site.result.metrics["loss"][1]) == (4, 10, 7)


def test_drop_last_drops_a_single_example_that_batch_norm_would_add_to_a_batch(tmp_path):
    task = Numbered(table(9), model=lambda: nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1)))
    assert [*map(len, Site(tmp_path, task, batch_size=4, drop_last=True).train(1))] == [4, 4]


@pytest.mark.parametrize("batch_size", [4, 3])
@pytest.mark.parametrize("task", [Numbered(table(3)), streamed(Counting(3), 3)])
def test_a_site_with_less_than_a_batch_trains_on_it(task, batch_size, tmp_path):
    site = Site(tmp_path, task, batch_size=batch_size, drop_last=True)
    assert [sorted(batch) for batch in site.train(1) + site.train(2)] == [[0, 1, 2]] * 2


@pytest.mark.parametrize(
    ("mixture", "sizes"),
    [
        (Mixture(), [4, 4, 4]),
        (Mixture(weights={"ct": 1, "mri": 1}), [4, 4, 4]),
        (Mixture(mode="round-robin", batch_sizes={"ct": 5, "mri": 2}), [2, 5, 5]),
        (Mixture(mode="round-robin"), [3, 4, 4]),
    ],
)
def test_drop_last_applies_to_several_data_sets(mixture, sizes, make_job):
    job = make_job(batch_size=4, drop_last=True, mixture=mixture)
    sampler = sampler_for(job, Sets({"ct": table(11), "mri": table(3)}), None)
    assert sorted(map(len, sampler.batches(0))) == sizes
    assert sampler.steps == 3


def test_drop_last_is_refused_with_local_dp_and_in_a_custom_loop(tmp_path):
    with pytest.raises(OperatorError, match="batches of random size"):
        parse_recipe({"name": "a", "task": "b", "train": {"drop_last": True}, "dp": {"mode": "local"}})
    task = Numbered(table(9))
    task.train = lambda context: None
    with pytest.raises(OperatorError, match=r"own training loop supports train\.drop_last"):
        Site(tmp_path, task, drop_last=True).train(1)


def test_rows_are_drawn_in_proportion_to_their_weights(make_job):
    weights = torch.tensor([0, 1, 0, 3, 0], dtype=torch.float64).repeat(2000) * 1e307
    sampler = sampler_for(make_job(), table(10_000), None, weights)
    rows = torch.cat([*sampler.batches(0)])
    assert len(rows) == 10_000
    assert (rows % 5).bincount(minlength=5).tolist() == pytest.approx([0, 2500, 0, 7500, 0], rel=0.05)
    assert torch.cat([*sampler.batches(0, 2)]).equal(rows[64:])
    assert not torch.cat([*sampler.batches(1)]).equal(rows)


@pytest.mark.parametrize("form", [list, np.array, torch.tensor])
def test_a_site_draws_by_its_weights_and_counts_each_example_once(form, tmp_path):
    site = Site(tmp_path, weighted(table(5), form([0, 2, 0, 0, 2])), batch_size=2, epochs=4)
    drawn = counts(site.train(1))
    assert (set(drawn), drawn.total(), site.result.examples) == ({1, 4}, 20, 5)


def test_several_data_sets_have_a_dict_of_weights(tmp_path):
    task = weighted({"ct": table(2), "mri": table(3)}, {"mri": [0, 0, 1], "ct": [0, 0]})
    assert counts(Site(tmp_path, task).train(1)) == {2: 5}


@pytest.mark.parametrize(
    ("task", "train", "words"),
    [
        (weighted(table(3), [1, 2]), {}, "one weight for each example"),
        (weighted(table(3), [1, -1, 1]), {}, "negative, infinite or NaN"),
        (weighted(table(3), [1, float("nan"), 1]), {}, "negative, infinite or NaN"),
        (weighted(table(3), [1, float("inf"), 1]), {}, "negative, infinite or NaN"),
        (weighted(table(3), [0, 0, 0]), {}, "only zeros"),
        (weighted(table(3), ["a", "b", "c"]), {}, "must be numbers"),
        (weighted({"ct": table(3)}, [1, 1, 1]), {}, "must be a dict"),
        (weighted(Counting(3), [1, 1, 1], examples=lambda split: 3), {}, "can't draw from a stream"),
        (weighted(table(3), [1, 1, 1]), {"balanced": True}, "use one of them"),
    ],
)
def test_weights_that_do_not_fit_are_refused(task, train, words, tmp_path):
    with pytest.raises(OperatorError, match=words):
        Site(tmp_path, task, **train).train(1)


def test_weights_are_refused_with_local_dp(tmp_path):
    with pytest.raises(OperatorError, match="sampling_weights would invalidate the privacy accounting"):
        Site(tmp_path, weighted(table(3), [1, 2, 3])).train(1, dp=Dp(mode="local"))


@pytest.mark.parametrize("member", [torch.tensor([1.0, 0, 0]), lambda split: None])
def test_another_member_of_that_name_does_not_change_the_batches(member, tmp_path):
    assert counts(Site(tmp_path, Numbered(table(3), sampling_weights=member)).train(1)) == {0: 1, 1: 1, 2: 1}


def test_a_share_has_the_weights_of_its_examples():
    share = create_share(lambda: weighted(table(20), torch.arange(20.0)), "2/3")
    assert share.sampling_weights("train").equal(share.data("train").tensors[1].flatten())
    with pytest.raises(OperatorError, match="one weight for each example"):
        create_share(lambda: weighted(table(20), torch.ones(21)), "2/3").sampling_weights("train")


def test_pooled_data_keeps_the_share_of_each_site():
    pooled = _Pooled({"a": weighted(table(2), [10, 30]), "b": Numbered(table(3))})
    assert pooled.sampling_weights("train").tolist() == [0.5, 1.5, 1, 1, 1]


def test_the_short_training_of_a_check_runs_if_the_first_weights_are_zero(tmp_path, monkeypatch):
    monkeypatch.setattr(dry_run, "load_task", lambda *_: weighted(table(9), [0] * 8 + [1]))
    assert counts(Site(tmp_path, dry_run.Sampled("", {}, train=4, test=0)).train(1)).total() == 4


@pytest.mark.release
@pytest.mark.parametrize(("weights", "train"), [([1, 0, 0, 0, 5], {}), (None, {"drop_last": True})])
def test_a_simulation_trains_what_a_site_trains(weights, train, tmp_path):
    def final_weight(**options):
        members = {"sampling_weights": lambda split: weights} if weights else {}
        tasks = [Numbered(table(5), model=lambda: nn.Linear(2, 1), **members) for _ in range(8)]
        return simulate(tasks, rounds=2, strategy={"name": "fedavg"}, **options).state_dict()["weight"]

    train = train | {"batch_size": 2}
    by_engine = final_weight(train=train | {"micro_batch": "auto"}, backend="sequential")
    torch.testing.assert_close(final_weight(train=train), by_engine)
    if weights:
        with pytest.raises(OperatorError, match="draws its examples by weight"):
            final_weight(train=train, backend="vectorized")
    else:
        torch.testing.assert_close(final_weight(train=train, backend="vectorized"), by_engine)
