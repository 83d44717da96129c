"""A site decides which of a script's arguments a run sets, and which values the coordinator learns."""

from contextlib import closing
from pathlib import Path

import pytest
from pydantic import ValidationError

from murmur.clients.offers.decisions import SiteOffers
from murmur.clients.settings import TaskEntry, load_settings, parse_settings, write_settings
from murmur.clients.site.arguments import SiteArguments
from murmur.clients.site.record import FILE, Record
from murmur.protocol.errors import NotAllowed, OperatorError
from murmur.protocol.evaluation.question import Training
from murmur.protocol.messages import Assignment
from murmur.protocol.offers import Offer
from murmur.protocol.recipe import parse_recipe

from ...command import murmur
from ...scripts import write

SCRIPT = """
parser.add_argument("--data")
parser.add_argument("--lr", type=float, default=0.1)
parser.add_argument("--noise", type=float, default=0.0)
murmur.epochs(range(1), model, loader)
"""


@pytest.fixture
def site(tmp_path: Path) -> Path:
    values = {"name": "a", "coordinator": "http://127.0.0.1:1", "tasks": {"open": {"offers": "data"}}}
    write_settings(parse_settings(values, tmp_path))
    return tmp_path


def arguments_with(folder: Path, *open_args: str) -> SiteArguments:
    options = {"args": "--data /secret/a.csv --lr 0.3 --noise 1.37"}
    return SiteArguments.of("t", TaskEntry(reference=str(write(folder, SCRIPT)), options=options, open_args=open_args))


def test_a_run_only_sets_open_arguments_to_values_of_their_kind(tmp_path: Path):
    arguments = arguments_with(tmp_path, "lr")
    arguments.require_allowed({"lr": 0.5})
    with pytest.raises(NotAllowed, match="murmur client task args t --open noise"):
        arguments.require_allowed({"lr": 0.5, "noise": 0})
    with pytest.raises(NotAllowed, match="must be a number"):
        arguments.require_allowed({"lr": "fast"})


def test_no_closed_value_and_no_path_is_reported(tmp_path: Path):
    arguments = arguments_with(tmp_path, "lr", "data")
    assert {argument.name: argument.default for argument in arguments.opened()} == {"lr": 0.3, "data": None}
    assert arguments.used({}, {"lr": 0.3, "noise": 1.37}) == {"lr": 0.3, "noise": None}


@pytest.mark.parametrize(
    "value", ["--trust_remote_code", "1 --noise 0", "../all", "/data", "", True, [1], float("nan")]
)
def test_a_value_is_one_plain_word(value: object):
    with pytest.raises(OperatorError, match="a number or one word"):
        parse_recipe({"name": "t", "task": "t", "args": {"lr": value}})


@pytest.mark.parametrize("message", [Assignment, Training])
def test_a_coordinator_cannot_hide_arguments_among_a_tasks_options(message):
    with pytest.raises(ValidationError, match="murmur_args is not a task's option"):
        message.model_validate({"task_options": {"murmur_args": {"data": "/other/all.csv"}}})


def test_staff_edit_the_suggestion_when_they_add_a_script(site: Path):
    script = write(site, SCRIPT)
    added = murmur("client", "task", "add", f"t={script}", "--dir", site, answers="lr\n", terminal=True)
    assert "[lr noise]" in added.err
    assert load_settings(site).tasks["t"].open_args == ("lr",)


def test_a_closed_argument_stays_closed_in_later_offers(site: Path):
    def accept(source: str, *options: str) -> Offer:
        offer = Offer(task="open", reference="train.py:__main__", files={"train.py": source})
        offers.add(offer, "ada", "")
        assert murmur("client", "code", "accept", offer.sha256, *options, "--dir", site).code == 0
        return offer

    with closing(Record(site / FILE)) as record:
        offers = SiteOffers(record)
        first = accept(SCRIPT, "--close", "noise")
        offers.decide(first.sha256, "denied")
        accept(SCRIPT.replace("--noise", "--other"))
        third = accept(SCRIPT + "# edited")
        assert offers.find(third.sha256).open_args == ("lr",)

        shown = murmur("client", "task", "args", "open", "--close", "lr", "--dir", site).out
        assert shown == "Runs may set and see: other\n"
        assert offers.find(third.sha256).open_args == ()
