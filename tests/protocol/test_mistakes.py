import pytest
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from murmur.protocol.errors import OperatorError
from murmur.protocol.mistakes import in_one_line, line_of, mistakes
from murmur.protocol.recipe import parse_recipe

TEXT = """name = "a"
rounds = -1

[train]          # what a client does
lr = 1
optimizer_options = {momentum = 2}

[train.mixture]
mode = "x"
"""


@pytest.mark.parametrize(
    ("path", "line"),
    [
        (("rounds",), 2),
        (("train", "lr"), 5),
        (("train", "optimizer_options", "momentum"), 6),
        (("train", "mixture", "mode"), 9),
        (("train", "mixture", "weights"), 8),  # missing, so the line is that of its table
        (("train",), 4),
        (("task",), None),
    ],
)
def test_a_key_is_found_on_its_line_of_the_file(path, line):
    assert line_of(TEXT, path) == line


class Settings(BaseModel):
    model_config = ConfigDict(extra="forbid")

    name: str = ""
    folder: str = Field(default="", exclude=True)  # set by Murmur


def test_what_is_not_a_key_of_the_file_is_not_proposed():
    with pytest.raises(ValidationError) as found:
        Settings.model_validate({"foldr": "x"})
    assert [str(m) for m in mistakes(found.value, Settings)] == ["foldr: there is no such key; there are name"]


def test_a_requests_mistakes_are_named_without_its_body():
    errors = [{"loc": ("body", "name"), "msg": "Value error, too long"}, {"loc": (), "msg": "no JSON"}]
    assert in_one_line(errors) == "name: too long; body: no JSON"


@pytest.mark.parametrize(
    ("values", "said"),
    [
        ({"name": "Heart Study"}, "name: use up to 64 lowercase letters"),
        ({"train": {"optimizer": "torch.optim.Adam"}}, "train.optimizer: use the name of a class in torch.optim"),
        ({"strategy": {"sha256": "abc"}}, "strategy.sha256: use a SHA-256"),
    ],
)
def test_a_pattern_is_explained_in_words(values, said):
    with pytest.raises(OperatorError, match=said):
        parse_recipe({"name": "heart", "task": "heart"} | values)
