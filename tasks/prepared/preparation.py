"""Reads the files of many cases into a cache: each once, and with all cores."""

import json
import os
import warnings
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

from murmur import report_progress
from murmur.protocol.encoding import sha256_hex
from murmur.protocol.system.memory import installed_bytes
from murmur.protocol.system.threads import in_order, processors

from ..imaging.scan_files import VOLUME_SUFFIX
from ..reading.examples import Case, Input, digest
from ..reading.problems import Problems, Unusable
from .cache import Cache

IMAGE_BYTES = 1 << 29  # the memory for one thread that reads large radiographs
SCAN_BYTES = 4 << 30  # the same for CTs of 512 x 512 x 300 voxels, with those that wait to be stored


class Source(NamedTuple):
    """A case with what identifies its entry in a cache.

    Attributes:
        name: Is equal for cases that have the same input.
        version: Changes when one of their files does.
    """

    case: Case
    name: str
    version: str

    @staticmethod
    def of(case: Case, files: Sequence[Path], cells: Any) -> Source:
        """Identify a case by the files and the cells from which its input is made."""
        paths = [os.path.abspath(file) for file in files]
        name = sha256_hex(json.dumps([paths, cells], default=repr).encode())[:32]
        return Source(case, name, version=" ".join(map(_size_and_time, files)))


class _Prepared(NamedTuple):
    read: Input
    digest: str
    problems: Problems


class Preparation:
    """The inputs of some cases, and the reasons why the others have none."""

    def __init__(self, cache: Cache, read_input: Callable[[Case, Problems], Input]) -> None:
        """`read_input` is called in several threads at once."""
        self._cache = cache
        self._read_input = read_input
        self._unusable: dict[str, Unusable] = {}  # not stored: the cause may be a missing decoder or permission

    def prepare(self, sources: Sequence[Source]) -> None:
        """Read the cases that the cache lacks. Raises OperatorError if the disk is full."""
        by_name = {source.name: source for source in sources}
        with self._cache.filling({source.name: source.version for source in sources}) as missing:
            cases = [by_name[name].case for name in missing]
            results = in_order(lambda: self._read, cases, threads=_count_threads(cases))
            done = len(by_name) - len(missing)

            # Threads share the filters of warnings, which quote paths and tags. So these are ignored until all end.
            with warnings.catch_warnings(action="ignore"), closing(results):
                for name, result in zip(missing, results, strict=True):
                    self._keep(by_name[name], result)
                    done += 1
                    report_progress("reading files", done, len(by_name))

    def input_of(self, source: Source, problems: Problems) -> Input:
        """Return a prepared case's input, and add its warnings to `problems`. Raises Unusable as `read_input` did."""
        if unusable := self._unusable.get(source.name):
            raise type(unusable)(*unusable.args)

        entry = self._cache.entries[source.name]
        original, person, study, details, own_problems = entry.facts
        problems.add_json(own_problems, source.case.name)
        return Input(arrays=entry.arrays, original=original, person=person, study=study, details=details)

    def _read(self, case: Case) -> _Prepared | Unusable:
        problems = Problems()
        try:
            read = self._read_input(case, problems)
        except Unusable as error:
            return type(error)(*error.args)  # without its traceback, which holds the decoded file
        return _Prepared(read, digest(*read.arrays), problems)

    def _keep(self, source: Source, result: _Prepared | Unusable) -> None:
        if isinstance(result, Unusable):
            self._unusable[source.name] = result
            return
        read = result.read
        facts = read.original, read.person, read.study, read.details, result.problems.to_json()
        self._cache.add(source.name, source.version, read.arrays, result.digest, facts)


def _size_and_time(file: Path) -> str:
    try:
        status = os.stat(file)
    except OSError, ValueError:  # reading it will say what is wrong
        return ""
    return f"{status.st_size}@{status.st_mtime_ns}"


def _count_threads(cases: Sequence[Case]) -> int:
    """Return one for each core, as far as half of the memory allows. Decoders run without Python's global lock."""
    has_scans = any(VOLUME_SUFFIX.search(file.name) for case in cases for file in case.files)
    thread_bytes = SCAN_BYTES if has_scans else IMAGE_BYTES
    fitting = (installed_bytes() or 0) // 2 // thread_bytes
    return max(1, min(processors(), fitting, len(cases)))
