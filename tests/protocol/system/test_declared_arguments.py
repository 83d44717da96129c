"""A script's numbers and choices are read from its source. Paths, other text and switches never are."""

import dataclasses

import pytest

from murmur.protocol.arguments import Argument
from murmur.protocol.system.declared_arguments import TRAINER_DEFAULTS, declarations_in

ARGPARSE = b"""
RATE = 0.1
parser.add_argument("-b", "--batch-size", type=int, default=32)
parser.add_argument("--lr", "--learning-rate", type=float, default=RATE)
parser.add_argument("--arch", choices=["small", "large"], default="small")
parser.add_argument("--table", choices=["a.csv", "b.csv"])
parser.add_argument("--data", default="/data")
parser.add_argument("--trust_remote_code", action="store_true")
parser.add_argument("--milestones", type=int, nargs="+")
parser.add_argument("fold", type=int)
"""
DATACLASSES = b"""
@dataclass
class Model:
    name: str = "bert"
    rank: Optional[int] = field(default=8, metadata={"help": "of LoRA"})
    pooling: Literal["mean", "cls"] = "cls"
    trust_remote_code: bool = False

HfArgumentParser((Model, TrainingArguments))
"""


def test_argparse_declares_numbers_and_choices():
    declarations = declarations_in(ARGPARSE)
    assert [declared.argument for declared in declarations.by_name.values()] == [
        Argument(name="batch_size", kind="int", default=32),
        Argument(name="lr", kind="float", default=0.1),
        Argument(name="arch", kind="choice", choices=("small", "large"), default="small"),
    ]
    assert declarations.written_in(["-b", "8", "--learning-rate=1e-3"]) == {"batch_size": 8, "lr": 0.001}
    assert declarations.flag_for("batch_size") == "--batch-size"


def test_a_text_is_a_number_only_if_its_default_is_one():
    source = b"""
parser.add_argument("--learning_rate", type=str, default=5e-5)
parser.add_argument("--ward", type=str, default="7")
parser.add_argument("--debug", type=str, default=False)
parser.add_argument("--folds", default=5)
"""
    (declared,) = declarations_in(source).by_name.values()
    assert declared.argument == Argument(name="learning_rate", kind="float", default=5e-5)


def test_dataclasses_declare_their_fields_and_the_trainers_numbers():
    by_name = declarations_in(DATACLASSES).by_name
    assert by_name.keys() == {"rank", "pooling", "lr_scheduler_type", *TRAINER_DEFAULTS}
    assert (by_name["rank"].argument.default, by_name["pooling"].argument.choices) == (8, ("mean", "cls"))


@pytest.mark.slow
def test_the_trainers_defaults_are_those_of_transformers():
    from transformers import TrainingArguments

    defaults = {field.name: field.default for field in dataclasses.fields(TrainingArguments)}
    assert {name: defaults[name] for name in TRAINER_DEFAULTS} == TRAINER_DEFAULTS
