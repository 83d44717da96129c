"""A site's part of round 0, once its trainer has counted or built the model. `protocol.preparation` has the steps."""

import hashlib
from dataclasses import replace
from pathlib import Path

from murmur.engine.task.job import Result
from murmur.privacy.equality import VALUES, EqualityTest
from murmur.protocol.encoding import b64, canonical_json, sha256_hex, unb64
from murmur.protocol.errors import OperatorError
from murmur.protocol.library import DIFFERENCES, Library, library_of, unpack
from murmur.protocol.messages import Assignment
from murmur.protocol.preparation import Comparison, Preparation, PreparationAnswer
from murmur.protocol.reasons import Why
from murmur.protocol.recipes.profile import TaskReport
from murmur.protocol.tensors import Layout, copy_with_header, map_file, read_layout

from .agent_state import AgentState
from .own_count import count_share
from .peer_keys import ReadPartners
from .preparing_sites import checked_keys

# What sites compare, in this order. The other places of a test are for the tensors.
_REPORT_FIELDS = ("kind", "has_read_data", "metrics", "optimizer", "loader", "loop", "use", "model_code")
_NOTES = (*DIFFERENCES, "folder", "frozen")
_SUBJECTS = ("model", "names", *_REPORT_FIELDS, *_NOTES)
_TENSOR_PLACES = VALUES - len(_SUBJECTS)


class FirstModel:
    """The model that a site has built for an assignment, and the report of its code's settings."""

    def __init__(self, assignment: Assignment, site: AgentState, result: Result, file: Path) -> None:
        self._assignment = assignment
        self._preparation = assignment.preparation or Preparation()
        self._site = site
        self._result = result
        self._file = file

    def answer(self, read_partners: ReadPartners) -> PreparationAnswer | None:
        """Return what the site sends instead of the model, if anything."""
        fence = self._assignment.fence
        comparison = self._preparation.comparison
        if self._result.lacks_values:
            return PreparationAnswer(fence=fence, lacks_values=True)
        if counting := self._preparation.counting:
            count = count_share(self._assignment, counting, self._result.examples, self._site, read_partners)
            return PreparationAnswer(fence=fence, count=count)
        if comparison is None:
            return PreparationAnswer(fence=fence, needs_comparison=True) if self._result.needs_comparison else None
        if comparison.result:
            return None

        checked_keys(comparison.keys, self._assignment, self._site, read_partners)
        share = self._test(comparison).share([*self._digests().values()])
        return PreparationAnswer(fence=fence, share=b64(share))

    def release(self) -> TaskReport | None:
        """Return the report that goes with the model: what the code states, and what all sites have in common.

        Raises:
            OperatorError: The model must stay here, because it differs from another site's.
        """
        report = TaskReport.model_validate_json(self._result.task_report) if self._result.task_report else None
        comparison = self._preparation.comparison
        if comparison is None:
            self._keep_notes(Library(problem="the sites have not compared their first models"))
            return report

        digests = self._digests()
        verdict = self._test(comparison).verdict([*digests.values()], unb64(comparison.result))
        differing = [subject for subject, is_common in zip(digests, verdict, strict=True) if not is_common]
        for subject, why in DIFFERENCES.items():
            if subject in differing:
                raise OperatorError(why()).without_data()
        if self._result.needs_comparison and "model" in differing:
            raise OperatorError(Why.MODELS_DIFFER(what=self._difference(differing))).without_data()
        self._keep_common_notes(differing)

        whole = self._whole_report()
        common = {field: getattr(whole, field) for field in _REPORT_FIELDS if field not in differing}
        return (report or TaskReport()).model_copy(update=common) if self._result.whole_report else report

    def _keep_common_notes(self, differing: list[str | int]) -> None:
        """Take out of the model's header what only some sites have. It might describe their patients."""
        layout = read_layout(self._file)
        if "frozen" in differing:
            self._replace_header(replace(layout, frozen=frozenset()))
        if "folder" in differing:
            problem = "the sites' files for it differ: give all of them the same release of the library"
            self._keep_notes(Library(meaning=library_of(layout).meaning, problem=problem))

    def _keep_notes(self, library: Library) -> None:
        layout = read_layout(self._file)
        if layout.library:
            self._replace_header(replace(layout, library=str(library)))

    def _replace_header(self, layout: Layout) -> None:
        if layout != read_layout(self._file):
            copy = self._file.with_name(f"{self._file.name}.copy")
            copy_with_header(self._file, copy, layout)
            copy.replace(self._file)

    def _test(self, comparison: Comparison) -> EqualityTest:
        # With other inputs under the same subject, two shares would show which tensors depend on them.
        fields = {"run", "task", "task_sha256", "task_options", "args", "seed", "metrics"}
        inputs = self._assignment.model_dump(include=fields)
        subject = sha256_hex(canonical_json(["first model", inputs, comparison.attempt, self._preparation.values]))
        keys = {name: unb64(key) for name, key in comparison.keys.items()}
        return EqualityTest(self._site.identity.key, self._site.settings.name, keys, comparison.judge, subject)

    def _digests(self) -> dict[str | int, bytes]:
        """Return a hash for each of `_SUBJECTS`, and then for each group of `_tensor_groups` by its number."""
        layout = read_layout(self._file)
        arrays = map_file(self._file, layout)
        of_tensors: list[bytes] = []
        for names in self._tensor_groups():
            digest = hashlib.sha256()
            for name in names:
                digest.update(canonical_json([name, arrays[name].dtype.name, arrays[name].shape]))
                digest.update(arrays[name].reshape(-1).data)
            of_tensors.append(digest.digest())

        report = self._whole_report().model_dump(mode="json")
        contents = {
            "model": layout.without_notes().header() + b"".join(of_tensors),
            "names": canonical_json([*arrays]),
            **{field: canonical_json([report.get(field)]) for field in _REPORT_FIELDS},
            **_notes_of(layout),
        }
        of_subjects = {subject: hashlib.sha256(contents[subject]).digest() for subject in _SUBJECTS}
        return {**of_subjects, **dict(enumerate(of_tensors))}

    def _tensor_groups(self) -> list[list[str]]:
        """Return the names of the model's tensors, each in its own group if the test has enough places."""
        names = [tensor.name for tensor in read_layout(self._file).tensors]
        size = 1 + len(names) // _TENSOR_PLACES
        return [names[start : start + size] for start in range(0, len(names), size)]

    def _difference(self, differing: list[str | int]) -> str:
        """Say what differs first. Tensors are only named if all sites have the same names."""
        if "names" in differing:
            return Why.TENSOR_NAMES()
        groups = [subject for subject in differing if isinstance(subject, int)]
        if groups:
            return Why.TENSOR(name=" or ".join(self._tensor_groups()[groups[0]]))
        return Why.FROZEN_PART()

    def _whole_report(self) -> TaskReport:
        return TaskReport.model_validate_json(self._result.whole_report or "{}")


def _notes_of(layout: Layout) -> dict[str, bytes]:
    """Return the content of each of `_NOTES`. Files are unpacked, because releases of zlib pack them differently."""
    library = library_of(layout).model_dump(mode="json")
    folder = library["folder"]
    if folder:
        folder["files"] = {name: sha256_hex(unpack(packed)) for name, packed in folder["files"].items()}
    notes = {
        **library["meaning"],
        "folder": [folder, library["problem"]],
        "frozen": sorted(layout.frozen),
    }
    return {name: canonical_json([content]) for name, content in notes.items()}
