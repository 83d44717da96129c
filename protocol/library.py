"""What a model's library needs besides the weights, such as its configuration and its tokenizer.

A script's first model keeps this in its header, and so does each later version.
"""

import zlib
from typing import Annotated

from pydantic import Field, ValidationError

from .encoding import b64, unb64
from .errors import BadRequest, BadUpdate, OperatorError
from .reasons import Why
from .recipes.base import Section
from .tensors import Layout

MAX_CHARS = 12 << 20  # of a header's 16 MB; the largest usual tokenizers take 7
MAX_FILE_BYTES = 128 << 20
# A folder has no code, and nothing that a library would unpickle.
FILE_NAME = r"^(\w[\w.-]*/)*\w[\w.-]*\.(json|txt|model|jinja|spm|codes|tiktoken)$"
WEIGHTS_NAME = r"^(\w[\w.-]*/)*\w[\w.-]*\.safetensors$"
HUB_NAME = r"^(\w[\w.-]*(/\w[\w.-]*)?)?$"
_WORD = r"^[\w-]*$"
DIFFERENCES = {"labels": Why.LABELS_DIFFER, "vocabulary": Why.VOCABULARIES_DIFFER, "adapter": Why.ADAPTERS_DIFFER}


class Meaning(Section):
    """What must be the same at all sites, whichever release of the library they have. Unknown parts are empty.

    Attributes:
        labels: The name of each output.
        vocabulary: The SHA-256 of the tokenizer's words and their numbers.
        adapter: That of the settings that scale an adapter.
    """

    labels: tuple[str, ...] = ()
    vocabulary: str = ""
    adapter: str = ""

    def require_same(self, other: Meaning) -> None:
        """Raise OperatorError if a part that both know differs."""
        for name, why in DIFFERENCES.items():
            own_part = getattr(self, name)
            other_part = getattr(other, name)
            if own_part and other_part and own_part != other_part:
                raise OperatorError(why()).without_data()


class Folder(Section):
    """The folder that the model's `save_pretrained` writes.

    Attributes:
        package: The library that loads it, such as "peft".
        loader: The class there whose `from_pretrained` does so.
        task: The name for transformers' `pipeline`, if the folder has all that it needs.
        base: An adapter's base at the hub; empty if the sites have read it from a folder.
        labels: Those of a classifier with an adapter, whose files have no place for them.
        problem_type: The same for this setting of transformers.
        files: The packed content of each file without weights.
        weights: For each other file, the names of its tensors and their names in the version.
    """

    package: str = Field(pattern=_WORD)
    loader: str = Field(pattern=_WORD)
    task: str = Field(default="", pattern=_WORD)
    base: str = Field(default="", pattern=HUB_NAME)
    labels: tuple[str, ...] = ()
    problem_type: str = Field(default="", pattern=_WORD)
    files: dict[Annotated[str, Field(pattern=FILE_NAME)], str] = Field(max_length=200)
    weights: dict[Annotated[str, Field(pattern=WEIGHTS_NAME)], dict[str, str]] = Field(max_length=200)

    @property
    def lacks_base(self) -> bool:
        return self.package == "peft" and not self.base

    def loading_code(self, path: str) -> list[str]:
        """Return the lines of Python that load the folder at this path."""
        imports = [f"from {self.package} import {'PeftModel' if self.lacks_base else self.loader}"]
        labels = f"id2label={dict(enumerate(self.labels))!r}" if self.labels else ""
        if labels and self.problem_type:
            labels += f", problem_type={self.problem_type!r}"
        if self.lacks_base:
            base = f"base = ...  # load your copy as the script does{labels and ', with '}{labels}"
            steps = [base, f"model = PeftModel.from_pretrained(base, {path!r})"]
        elif self.package == "sentence_transformers":
            steps = [f"model = {self.loader}({path!r})"]
        else:
            steps = [f"model = {self.loader}.from_pretrained({path!r}{labels and ', '}{labels})"]

        if self.task:
            imports.append("from transformers import pipeline")
            processor = "image_processor" if "image" in self.task or "object" in self.task else "tokenizer"
            source = f"model, {processor}={path!r}" if self.package == "peft" else repr(path)
            steps.append(f"predict = pipeline({self.task!r}, {source})")
        elif "tokenizer_config.json" in self.files and self.package != "sentence_transformers":
            imports.append("from transformers import AutoTokenizer")
            steps.append(f"tokenizer = AutoTokenizer.from_pretrained({path!r})")
        return [*imports, "", *steps]


class Library(Section):
    """The content of `Layout.library`. If there is no `folder`, `problem` says why."""

    meaning: Meaning = Meaning()
    folder: Folder | None = None
    problem: str = Field(default="", max_length=500)

    def __str__(self) -> str:
        return self.model_dump_json(exclude_defaults=True)


def library_of(version: Layout) -> Library:
    """Return what a version says about its library. Raises BadUpdate if that is invalid."""
    try:
        return Library.model_validate_json(version.library or "{}")
    except ValidationError as error:
        raise BadUpdate(f"the model's header has an invalid library: {error.errors()[0]['msg']}") from None


def pack(content: bytes) -> str:
    return b64(zlib.compress(content))


def unpack(packed: str) -> bytes:
    """Return a file's content. Raises BadUpdate if it is damaged or too large."""
    stream = zlib.decompressobj()
    try:
        content = stream.decompress(unb64(packed), MAX_FILE_BYTES)
    except BadRequest, zlib.error:
        raise BadUpdate("a file in the model's header is damaged") from None
    if not stream.eof:
        raise BadUpdate(f"a file in the model's header is incomplete, or has more than {MAX_FILE_BYTES} bytes")
    return content
