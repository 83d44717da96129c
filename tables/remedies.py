"""An error whose remedy depends on whether the table has a mapping."""

from murmur.protocol.errors import OperatorError


class SettingNeeded(OperatorError):
    """A table can be read after a change to its mapping, which the message names, or else to the file.

    Attributes:
        without_mapping: The message for callers that have no mapping, such as the built-in tasks.
    """

    def __init__(self, problem: str, *, in_mapping: str, in_file: str) -> None:
        super().__init__(f"{problem}: {in_mapping}")
        self.without_mapping = f"{problem}: {in_file}"


def as_doubt_about_notation[Error: OperatorError](error: Error) -> Error:
    """Mark an error whose cell has the column's type, but can be read in two ways, such as 01/02/2020."""
    error.facts["is_about_notation"] = True
    return error
