"""What the agent takes from a trainer that may send anything."""

import os
from contextlib import closing, nullcontext
from dataclasses import replace

import pytest

from murmur.clients.agent.failure_report import describe, full_error_text
from murmur.clients.launcher.launcher import TrainerNotStarted
from murmur.clients.offers.changes import file_changes, visible
from murmur.clients.offers.decisions import SiteOffers
from murmur.clients.offers.trainer import OfferTrainer
from murmur.clients.offers.untrusted import CheckedProgress, checked_result, own_error
from murmur.clients.offers.workplace import Workplace
from murmur.clients.settings import parse_settings
from murmur.clients.site.record import Record
from murmur.clients.trainer.trainer import OutOfMemory, Trainer, TrainerFailed
from murmur.engine.task.job import Cancelled, Job, JobProgress, Result
from murmur.protocol.errors import ContractViolated, NoTrainingData, OperatorError, PrivacyRefusal
from murmur.protocol.offers import Offer
from murmur.protocol.recipes.training import Train
from murmur.protocol.site_errors import MODEL_DOES_NOT_FIT, SEE_SITE

OFFER = Offer(task="t", reference="task.py:Task", files={"task.py": "\n" * 9})
RESULT = Result(update="/etc/passwd", examples=5, steps=1, metrics={"loss": (1.0, 5.0)}, seconds=0.1, code="other")
SECRET = "Patient7"


@pytest.mark.parametrize("share", ["place", False])
@pytest.mark.parametrize(
    "error",
    [
        TrainerFailed(0, SECRET, SECRET, public=SECRET),
        TrainerFailed(0, "KeyError", SECRET, public=f"{SECRET}Error (task.py, line 3, in {SECRET})"),
        TrainerFailed(0, "KeyError", SECRET, public=f"KeyError ({SECRET}.py, line 3)"),
        TrainerFailed(0, "KeyError", SECRET, public="KeyError (task.py, line 777)"),
        OutOfMemory(0, SECRET, SECRET, public=SECRET),
        ContractViolated(SECRET, public=SECRET),
        PrivacyRefusal(SECRET, SECRET),
        NoTrainingData(SECRET, public=SECRET),
        Cancelled(SECRET, public=SECRET),
        TrainerNotStarted(SECRET, public=SECRET, cause=SECRET),
        KeyError(SECRET),
    ],
)
def test_no_text_of_the_trainer_reaches_the_coordinator(error, share):
    sent = " ".join(describe(own_error(error, OFFER), share=share))
    assert SECRET not in sent and "777" not in sent


def test_an_error_names_its_type_and_line():
    error = TrainerFailed(0, "KeyError", "KeyError: 'age'", public="KeyError (task.py, line 3, in data)")
    assert describe(own_error(error, OFFER), share="place")[1] == "The task failed: KeyError (task.py, line 3)"
    assert "KeyError: 'age'" in own_error(error, OFFER).detail


def test_an_error_names_a_usual_cause_in_the_agents_own_words():
    error = TrainerFailed(0, "OperatorError", SECRET, public=f"{MODEL_DOES_NOT_FIT} {SECRET}")
    sent = describe(own_error(error, OFFER), share="place")[1]
    assert sent == f"The task failed: {MODEL_DOES_NOT_FIT}; {SEE_SITE}"


@pytest.mark.parametrize("error", [OSError(28, "No space left"), TrainerFailed(0, "died", "by scancel", killed=True)])
def test_an_error_without_a_line_of_the_offer_is_not_called_its_fault(error):
    own = own_error(error, OFFER)
    assert "offered code" not in full_error_text(own) + describe(own, share="place")[1]


def test_the_agent_names_the_code_and_the_file():
    assert checked_result(RESULT, OFFER) == replace(RESULT, update=None, code=OFFER.code)


@pytest.mark.parametrize("change", [{"examples": -1}, {"steps": "1"}, {"seconds": float("nan")}, {"scores": "[]"}])
def test_implausible_figures_are_refused(change):
    with pytest.raises(ValueError):
        checked_result(replace(RESULT, **change), OFFER)


def test_progress_is_bounded():
    reports = []
    checked = CheckedProgress(reports.append, OFFER)
    progress = JobProgress(step=99, steps=10, loss=SECRET, examples_per_s=1.0)
    for report in (progress, replace(progress, omitted={"cut": 3}), replace(progress, omitted={"cut": 4})):
        checked(report)
    assert [(report.step, report.loss, report.omitted) for report in reports] == [
        (10, 0.0, None),
        (0, 0.0, {"left_out": 0, "cut": 3}),
    ]


def test_links_and_pipes_among_the_outputs_are_not_followed(tmp_path):
    values = {"name": "a", "coordinator": "https://example.org", "tasks": {"t": {"offers": "data.csv"}}}
    workplace = Workplace(parse_settings(values, tmp_path), OFFER)
    (tmp_path / "key").write_text("dummy")
    (workplace.outputs / "link").symlink_to(tmp_path / "key")
    (workplace.outputs / "folder").symlink_to(tmp_path)
    os.mkfifo(workplace.outputs / "pipe")
    for name in ("link", "folder", "pipe"):
        with pytest.raises(OSError):
            workplace.take_out(name, tmp_path / "update")

    workplace.clear_outputs()
    assert not [*workplace.outputs.iterdir()] and not (tmp_path / "update").exists() and (tmp_path / "key").exists()


def test_a_link_out_of_the_data_is_refused_until_its_files_are_copied(tmp_path):
    values = {"name": "a", "coordinator": "https://example.org", "tasks": {"t": {"offers": "data"}}}
    for folder in ("data", "archive"):
        (tmp_path / folder).mkdir()
    (tmp_path / "data" / "old").symlink_to(tmp_path / "archive")
    workplace = Workplace(parse_settings(values, tmp_path), OFFER)
    with pytest.raises(OperatorError, match="a link leads out of the open task's data"):
        workplace.prepare_data()

    (tmp_path / "data" / "old").unlink()
    (tmp_path / "archive").rename(tmp_path / "data" / "old")
    (tmp_path / "data" / "current").symlink_to("old")
    workplace.prepare_data()


def test_a_new_run_follows_a_link_to_the_current_data(tmp_path, monkeypatch):
    values = {"name": "a", "coordinator": "https://example.org", "tasks": {"t": {"offers": "current"}}}
    settings, paths = parse_settings(values, tmp_path), []
    monkeypatch.setattr(Trainer, "run", lambda self, job, on_progress: paths.append(self.options["data"]) or RESULT)
    (tmp_path / "model").touch()
    job = Job(id="a", kind="evaluate", model=tmp_path / "model", update=tmp_path / "update", train=Train(), mu=0.0,
              metrics=(), seed=0, round=1, client="a", task_sha256=OFFER.sha256)  # fmt: skip

    with closing(Record(tmp_path / "record.sqlite")) as record:
        offers = SiteOffers(record)
        offers.add(OFFER, "ada", "")
        offers.decide(OFFER.sha256, "accepted")
        with closing(OfferTrainer("t", offers, lambda: settings, nullcontext)) as trainer:
            for export in ("january", "february"):
                (tmp_path / export).touch()
                (tmp_path / "current").unlink(missing_ok=True)
                (tmp_path / "current").symlink_to(export)
                trainer.run(replace(job, run=export), print)
    assert paths == [str(tmp_path / "january"), str(tmp_path / "february")]


@pytest.mark.parametrize("character", "\x1b\x0c\u00a0\u200b\u2028\u202e\u3164\ufe0f\U000e0041")
def test_invisible_characters_are_shown(character):
    assert visible(f"é\t{character}") == f"é\t⟨U+{ord(character):04X}⟩"


def test_changes_name_every_file():
    old = Offer(task="t", reference="a.py:A", files={"a.py": "x\ny\n", "b.py": "", "c.py": ""})
    new = Offer(task="t", reference="a.py:A", files={"a.py": "x\nz\n", "b.py": "", "d.py": "w"})
    changes = file_changes(new, old)
    assert [change.state for change in changes] == ["changed", "unchanged", "removed", "new"]
    assert changes[0].lines[:3] == [("same", 1, "x"), ("removed", 0, "y"), ("added", 2, "z")]
