"""Four real agents, one of them held out, get from a run to a model card with curves and intervals."""

import json
import runpy
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from sklearn import metrics

from murmur import Client, load_model
from murmur.client import find_access
from murmur.protocol.errors import Conflict
from murmur.protocol.recipe import load_recipe

from ..command import murmur
from .sites import begun

pytestmark = pytest.mark.release

TASK = """
import torch
class Risk:
    criterion = torch.nn.BCEWithLogitsLoss()
    def __init__(self, seed): self.seed = int(seed)
    def model(self): return torch.nn.Linear(2, 1)
    def data(self, split):
        x = torch.randn(80, 3, generator=torch.Generator().manual_seed(2 * self.seed + (split == "test")))
        return torch.utils.data.TensorDataset(x[:, :2], (x.sum(1, keepdim=True) > 0).float())
"""
RECIPE = 'name = "risk"\ntask = "t"\nrounds = 1\nmetrics = ["loss"]\ncohort.hold_out = ["d"]\ntrain.lr = 0.5'


def test_a_version_is_measured_under_masks_and_at_an_external_site(tmp_path: Path):
    (task := tmp_path / "task.py").write_text(TASK)
    tasks = [runpy.run_path(str(task))["Risk"](seed) for seed in range(4)]
    with begun(tmp_path, RECIPE) as sites, Client(find_access(sites.data)) as client:
        for seed, name in enumerate("abcd"):
            sites.enroll(name, "--task", f"t={task}:Risk", "--option", f"t.seed={seed}")
            sites.join(name, policy={"a": "share_results = true", "d": 'share_results = "ask"'}.get(name, ""))
        sites.until(lambda: all(one.info.get("tasks") and one.online for one in client.clients()), "the agents")
        [*client.watch(run := client.start_run(load_recipe(sites.recipe)), timeout_s=240)]
        version = client.version("risk")
        assert version.who == ("a", "b", "c")
        client.pull(version.sha256, file := tmp_path / "model.safetensors")
        inputs, labels = (torch.cat(part) for part in zip(*(one.data("test").tensors for one in tasks), strict=True))
        logits = load_model(tasks[0], file)(inputs).detach()

        with pytest.raises(Conflict, match=r"would reveal those of d: pool the same sites as before \(a, b, c\)"):
            client.start_evaluation("risk", sites=[*"abcd"])
        save_file(
            {n: -t for n, t in load_file(file).items()}, other := tmp_path / "other.safetensors", {"format": "pt"}
        )
        first = sites.told("model", "evaluate", "risk", "--against", other, "--specificity", "0.9")
        auc, accuracy, brier, *_ = (one["value"] for one in first["pooled"]["metrics"])
        assert auc == pytest.approx(metrics.roc_auc_score(labels[:240], logits[:240]), abs=2e-4)
        assert brier == pytest.approx(metrics.brier_score_loss(labels[:240], logits[:240].sigmoid()))
        assert first["pooled"]["differences"][1]["value"] == pytest.approx(2 * accuracy - 1)
        assert (first["model"], first["by_site"], first["withheld"]) == (version.sha256, {}, ["a"])

        watched = murmur("run", "watch", first["run"], "--data", sites.data)
        assert watched.code == 0 and f"{auc:.3f} (" in watched.out

        alerts = first["precision_recall"][0]
        exact_precision = metrics.average_precision_score(labels[:240], logits[:240])
        assert alerts["average_precision"] == pytest.approx(exact_precision, abs=1e-3)
        (point,) = alerts["points"]
        is_flagged = logits[:240].sigmoid() >= point["threshold"]
        assert point["specificity"] >= 0.9
        assert point["recall"] == pytest.approx(metrics.recall_score(labels[:240], is_flagged), abs=0.05)
        assert "5 % is 0.05" in murmur("model", "evaluate", "risk", "--alert-rate", "5", "--data", sites.data).err

        own = murmur("client", "results", first["run"], "--release", "--dir", tmp_path / "d")
        outside = metrics.roc_auc_score(labels[240:], logits[240:])
        assert f"{outside:.3f} (" in own.out and f"{auc:.3f} (" in own.out
        second = client.evaluate("risk", sites=[], timeout_s=240)
        assert second.by_site["d"].metrics[0].value == pytest.approx(outside, abs=5e-4)

        card = client.card(run, 1)
        for part in (
            "![ROC curve]",
            "![Calibration. ",
            "![Precision-recall curve. ",
            f"| AUC | {auc:.3f} (",
            f"site 4 (external) | 80 | {outside:.3f}",
        ):
            assert part in card
        assert [(one.run, one.n) for one in client.versions()] == [(run, 1), (run, 0)]
        assert all(one.deleted for one in client.versions(first["run"]))
        loss = json.loads(murmur("client", "results", "--dir", tmp_path / "b", "--json").out)[run]["1"]["loss"]
        assert loss == pytest.approx(float(tasks[1].criterion(logits[80:160], labels[80:160])), rel=1e-5)
