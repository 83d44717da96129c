"""Which files count as a script's settings, and which of its values may leave a site."""

import pytest

from murmur.protocol.project_files import settings_among
from murmur.protocol.training_settings import shown_settings


@pytest.mark.parametrize(
    ("read", "settings"),
    [
        ("train.yaml labels.json confirmed_cases.json", "train.yaml"),
        ("conf/model.json hparams.json splits.json", "conf/model.json hparams.json"),
        ("config.yaml p/1.yaml p/2.yaml p/3.yaml p/4.yaml p/5.yaml", "config.yaml"),
        (" ".join(f"../configs/{n}/default.yaml" for n in range(6)),) * 2,
        ("../data/P0012345/params.json conf/data/a.yaml", "conf/data/a.yaml"),
        (" ".join(["config.json", *(f"scans/{n}/acq_params.json" for n in range(5))]), "config.json"),
        ("given.json other.json", "given.json"),
    ],
)
def test_data_files_are_no_settings(read: str, settings: str):
    assert settings_among(read.split(), named_as_settings=["given.json"]) == settings.split()


def test_only_values_that_somebody_has_written_leave_the_site():
    rows = 137
    observed = {
        "optimizer": ["SGD"],
        "lr": [3e-4, 0.1],
        "momentum": [0],
        "weight_decay": [1 / rows],
        "batch_size": [rows],
    }
    shown = shown_settings(observed, ["lr: 3e-4", "head_lr = .1", "resnet137"])
    assert shown == {"optimizer": "SGD", "lr": "0.0003/0.1", "weight_decay": "", "batch_size": ""}
    assert shown_settings({"optimizer": ["PatientSmith"]}, ["import torch"]) == {"optimizer": ""}
