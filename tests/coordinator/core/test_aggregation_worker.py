"""The coordinator's worker processes: which one begins a study's analysis, and that none takes a GPU."""

import os
import time
from contextlib import closing
from unittest.mock import Mock

import pytest

from murmur.aggregation.algorithm.declared import options_of
from murmur.commands.local.demo import HOSPITALS, example_folder
from murmur.coordinator.blobs import open_blobs
from murmur.coordinator.core import aggregation_worker
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.tensors import Layout, write_file
from murmur.studies import plan
from murmur.tables.study import load_study

pytestmark = pytest.mark.slow


def recipe_of(**strategy):
    return parse_recipe({"name": "heart", "task": "heart", "strategy": strategy})


@pytest.mark.release
def test_only_an_idle_worker_begins_an_analysis(tmp_path, monkeypatch):
    blobs = open_blobs(str(tmp_path / "blobs"), tmp_path / "cache")
    with blobs.new() as file:
        write_file(file, {}, Layout(()))
        given = blobs.adopt(file), HOSPITALS, blobs, ({}, 60.0)
    options = options_of(plan.statistics(load_study(example_folder() / "data" / "study.toml")))
    recipe = recipe_of(name="study.statistics", options=options)
    expected = aggregation_worker.begin_in_new_process(recipe, *given)
    monkeypatch.setattr(aggregation_worker, "_call_in_new_process", Mock(return_value="apart"))

    with closing(aggregation_worker.AggregationWorker(blobs)) as worker:
        assert worker.begin(recipe, *given) == expected
        assert worker.begin(recipe_of(name="custom"), *given) == "apart"
        worker._submit(time.sleep, 60)
        assert worker.begin(recipe, *given) == "apart"


def test_worker_processes_see_no_gpus(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    blobs = open_blobs(str(tmp_path / "blobs"), tmp_path / "cache")

    with closing(aggregation_worker.AggregationWorker(blobs)) as worker:
        assert worker.call(os.getenv, "CUDA_VISIBLE_DEVICES") == ""
        worker._submit(time.sleep, 60)  # a new process does the next call
        assert worker.call(os.getenv, "CUDA_VISIBLE_DEVICES") == ""
