"""Views of the coordinator's state, shared by the JSON API, the pages, the CLI and notebooks."""

from .base import Explained, View
from .clients import ClientView, InvitationView, SiteWait, Track
from .rounds import LATE, AssignmentView, GroupView, Phase, RoundView, WorldRound
from .runs import (
    OVER,
    Best,
    EventView,
    ManifestView,
    MetricPoint,
    Missing,
    PrivacyView,
    RunDetail,
    RunEstimate,
    RunView,
    SimulationView,
    SiteColumns,
    SiteReport,
    VersionView,
)

__all__ = [
    "LATE",
    "OVER",
    "AssignmentView",
    "Best",
    "ClientView",
    "EventView",
    "Explained",
    "GroupView",
    "InvitationView",
    "ManifestView",
    "MetricPoint",
    "Missing",
    "Phase",
    "PrivacyView",
    "RoundView",
    "RunDetail",
    "RunEstimate",
    "RunView",
    "SimulationView",
    "SiteColumns",
    "SiteReport",
    "SiteWait",
    "Track",
    "VersionView",
    "View",
    "WorldRound",
]
