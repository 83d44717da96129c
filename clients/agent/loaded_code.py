"""What the coordinator learns of the files that a script has loaded, and of the settings that have taken effect."""

import re
from pathlib import PurePosixPath

from murmur.engine.task.job import Result
from murmur.engine.task.task_code import code_files
from murmur.protocol.encoding import sha256_hex
from murmur.protocol.messages import Assignment
from murmur.protocol.project_files import is_module, names_settings
from murmur.protocol.site_code import MAX_LISTED_FILES, UNUSUAL_CHARACTERS, short_hash
from murmur.protocol.training_settings import LIBRARIES, shown_settings

from .agent_state import AgentState
from .model_code import folder_of

_VERSION = re.compile(r"\d{1,4}(\.\d{1,4}){0,3}", re.ASCII)


def describe_loaded(assignment: Assignment, result: Result, site: AgentState) -> dict[str, dict[str, str]]:
    """Return the fields of `RanWith` for a script's training, from `settings` on. No text of a file is among them."""
    entry = site.settings.tasks[assignment.task]
    is_offer = assignment.task in site.settings.open_tasks
    texts = (site.offers.files(assignment.task_sha256).files if is_offer else result.files).values()
    words = {"torch", *re.findall(r"\w+", " ".join(texts))}  # one library may import many others
    versions = {
        name: _VERSION.match(result.libraries.get(name, "")) for module, name in LIBRARIES.items() if module in words
    }

    hashed = code_files(entry.reference)
    names = [name for name in sorted(result.files, key=is_module) if folder_of(entry) / name not in hashed]
    contents = {name: result.files[name].encode(errors="surrogateescape") for name in names[:MAX_LISTED_FILES]}
    return {
        "settings": shown_settings(result.settings, [*texts, str(entry.options), str(assignment.args)]),
        "libraries": {name: version[0] for name, version in versions.items() if version},
        "files": {
            _shown_name(name): site.kept_code.first_use_of(name, sha256_hex(content))
            for name, content in contents.items()
        },
        "modules": {
            _shown_name(name): short_hash(sha256_hex(content.replace(b"\r\n", b"\n")))
            for name, content in contents.items()
            if is_module(name)
        },
    }


def _shown_name(name: str) -> str:
    """Return a file's path within the project. Other folders, and long numbers, might name a patient."""
    path = PurePosixPath(name)
    is_of_project = path.parts.count("..") <= 1 and (is_module(name) or names_settings(str(path.parent)))
    shown = re.sub(r"\d{4,}", "#", name if is_of_project else path.name)
    return re.sub(UNUSUAL_CHARACTERS, "_", shown)[-200:]
