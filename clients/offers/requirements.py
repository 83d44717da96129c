"""Compares an offer's requirements with the installed packages. It imports and installs none of them."""

from collections.abc import Sequence
from importlib.metadata import PackageNotFoundError, version

from packaging.requirements import Requirement


def unmet(requirements: Sequence[str]) -> list[str]:
    """Return the requirements that this Python does not meet. Their extras are not checked."""
    return [text for text in requirements if not _is_met(Requirement(text))]


def _is_met(requirement: Requirement) -> bool:
    try:
        if requirement.marker and not requirement.marker.evaluate():
            return True
        return requirement.specifier.contains(version(requirement.name), prereleases=True)
    except PackageNotFoundError, ValueError:
        return False
