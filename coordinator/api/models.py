"""The model registry's API under `/v1/admin`: aliases, their history, lineage, model cards, and retention."""

from functools import partial
from typing import Annotated

from fastapi import APIRouter, Depends, Path, Query, Response
from pydantic import BaseModel, ConfigDict, Field

from murmur.protocol.errors import NotFound
from murmur.protocol.evaluation.question import Request
from murmur.protocol.evaluation.results import Evaluation
from murmur.protocol.offers import Offer, Sha256
from murmur.protocol.recipes.base import Name
from murmur.protocol.views.registry import Alias, AliasView, LineageView, Retention

from .admin import Key
from .http import Admin, Deleter, Starter, WithParts, account_of_api_token

router = APIRouter(prefix="/v1/admin", dependencies=[Depends(account_of_api_token)])
VersionNumber = Annotated[int, Path(ge=0, lt=1 << 31)]


class Promote(BaseModel):
    model_config = ConfigDict(extra="forbid")
    alias: Alias


class Rollback(BaseModel):
    """`seen`: the newest change that the caller knows; a later one causes a conflict."""

    model_config = ConfigDict(extra="forbid")
    seen: int | None = Field(default=None, ge=0, lt=1 << 31)


@router.get("/aliases")
def aliases(p: WithParts, model: str | None = None) -> list[AliasView]:
    """The current target of each alias."""
    return p.service.aliases(model)


@router.get("/aliases/{model}")
def history(model: str, p: WithParts) -> list[AliasView]:
    """Every change of a model's aliases, newest first."""
    return p.service.alias_history(model)


@router.post("/aliases/{model}/{alias}/rollback")
def rollback(model: str, alias: str, wanted: Rollback, who: Admin, p: WithParts) -> AliasView:
    """Set an alias back to its previous target."""
    p.service.rollback(model, alias, who.name, wanted.seen)
    return next(view for view in p.service.aliases(model) if view.alias == alias)


@router.delete("/aliases/{model}/{alias}", status_code=204)
def remove(
    model: str, alias: str, who: Admin, p: WithParts, seen: Annotated[int | None, Query(ge=0, lt=1 << 31)] = None
) -> None:
    """Remove an alias. seen: as for a rollback."""
    p.service.remove_alias(model, alias, who.name, seen)


@router.post("/runs/{run}/versions/{n}/promote")
def promote(run: str, n: VersionNumber, wanted: Promote, who: Admin, p: WithParts) -> AliasView:
    """Set an alias of the run's model to a version."""
    p.service.promote(run, n, wanted.alias, who.name)
    model = p.service.run(run, rounds=0).run.name
    return next(view for view in p.service.aliases(model) if view.alias == wanted.alias)


@router.get("/runs/{run}/versions/{n}/lineage")
def lineage(run: str, n: VersionNumber, p: WithParts) -> LineageView:
    """The origin of a version."""
    return p.service.lineage(run, n)


@router.get("/offers/{sha256}")
def offered_code(sha256: Sha256, p: WithParts) -> Offer:
    """The files and requirements of the code that a run has offered, by its recipe's `task_sha256`."""
    offer = p.service.offered_code(sha256)
    if offer is None:
        raise NotFound("no run has offered this code")
    return offer


@router.get("/runs/{run}/versions/{n}/card")
def card(run: str, n: VersionNumber, p: WithParts, license: Annotated[str, Query(max_length=64)] = "") -> Response:
    """The model card of a version, in Markdown."""
    return Response(p.service.card(run, n, license), media_type="text/markdown; charset=utf-8")


@router.delete("/runs/{run}/versions/{n}", status_code=204)
def delete_version(run: str, n: VersionNumber, who: Deleter, p: WithParts) -> None:
    """Delete the file of a version. Its metrics and lineage stay."""
    p.service.delete_version(run, n, who.name)


@router.put("/evaluations/{key}", status_code=201, responses={202: {"description": "Still working: ask again"}})
def evaluate(key: Key, wanted: Request, who: Starter, p: WithParts, answer: Response) -> dict[str, str]:
    """Start a run that measures a model at the sites. Repeat with the same random key until the response is 201."""
    start = partial(p.service.evaluate, wanted, by=who.name, owner=who.id, key=key)
    run = p.service.long_calls.result(f"evaluation {who.id} {key}", start)  # None while it is still starting
    answer.status_code = 201 if run else 202
    return {"id": run} if run else {}


@router.get("/evaluations")
def evaluations(sha256: Annotated[str, Query(pattern="^[0-9a-f]{64}$")], p: WithParts) -> list[Evaluation]:
    """The evaluations of a model's file, newest first."""
    return p.service.evaluations(sha256)


@router.get("/evaluations/{run}")
def evaluation(run: str, p: WithParts) -> Evaluation:
    """An evaluation, with its results if it has finished."""
    return p.service.evaluation(run)


@router.get("/retention")
def retention(p: WithParts) -> list[Retention]:
    """The rules by which model files are deleted once an hour."""
    return p.service.retention()


@router.put("/retention")
def set_retention(rule: Retention, who: Admin, p: WithParts, dry_run: bool = False) -> dict[str, int]:
    """Set a rule, unless `dry_run`. The response has the number and bytes of the files that are due under it."""
    if not dry_run:
        p.service.set_retention(rule, who.name)
    count, size = p.service.retention_due(rule)
    return {"versions": count, "bytes": size}


@router.delete("/retention", status_code=204)
def remove_retention(who: Admin, p: WithParts, model: Name | None = None) -> None:
    """Remove a model's rule, or the one for all models."""
    p.service.remove_retention(model, who.name)
