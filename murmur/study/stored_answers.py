"""What a person has told `murmur study try` and the dictionary has no key for, so that it is asked only once."""

import tomllib
from pathlib import Path

from pydantic import BaseModel, ConfigDict

from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml

FILE = "study.answers.toml"


class StoredAnswers(BaseModel):
    """The content of a study folder's `FILE`.

    Attributes:
        events: For an outcome with more than two categories, its event, as in "transplant or dead".
        counts: For an outcome that looks like a count, whether it is one.
        not_people: The columns that look like identifiers of people, but are none.
    """

    model_config = ConfigDict(extra="forbid")

    events: dict[str, str] = {}
    counts: dict[str, bool] = {}
    not_people: list[str] = []

    @classmethod
    def load(cls, folder: Path) -> StoredAnswers:
        file = folder / FILE
        try:
            return cls(**tomllib.loads(toml.decode(file.read_bytes()))) if file.exists() else cls()
        except ValueError:
            raise OperatorError(f"{file} is not valid: delete it, and answer again") from None

    def save(self, folder: Path) -> None:
        (folder / FILE).write_text(toml.document(self.model_dump(exclude_defaults=True)), encoding="utf-8")
