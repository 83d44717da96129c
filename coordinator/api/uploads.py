"""Uploads of models in pieces: proxies may refuse large requests, and a lost connection costs only one piece."""

from typing import Annotated

from fastapi import APIRouter, Depends, Header, Query, Request, Response
from fastapi.responses import JSONResponse
from pydantic import BaseModel, ConfigDict, Field
from starlette.concurrency import run_in_threadpool

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.messages import Digest, UploadState
from murmur.protocol.tensors import read_layout
from murmur.protocol.views.roles import Account

from ..core.first_model import MAX_MODEL_BYTES
from .http import Parts, Starter, WithParts, account_of_api_token, chunks_of

router = APIRouter(prefix="/v1/admin/uploads", dependencies=[Depends(account_of_api_token)])
PIECE_BYTES = 16 << 20  # maximum per request
Size = Annotated[int, Query(ge=1, le=MAX_MODEL_BYTES)]
Offset = Annotated[int, Header(ge=0)]


class Offer(BaseModel):
    model_config = ConfigDict(extra="forbid")
    sha256: Digest
    size: int = Field(ge=1, le=MAX_MODEL_BYTES)


class Stored(BaseModel):
    sha256: str
    bytes: int


@router.post("")
def offer(wanted: Offer, who: Starter, p: WithParts) -> UploadState:
    """Begin or continue the upload of a model; the response has the byte to continue from."""
    if p.blobs.has(wanted.sha256):
        return UploadState(offset=wanted.size, size=wanted.size)
    offset = p.blobs.part_size(_upload_name(who, wanted.sha256))
    p.blobs.require(wanted.size - offset)
    return UploadState(offset=offset, size=wanted.size)


@router.patch("/{sha256}")
async def append(
    sha256: Digest, size: Size, upload_offset: Offset, request: Request, who: Starter, p: WithParts
) -> UploadState:
    """Add the body's bytes at `Upload-Offset`; 409 names the byte to continue from."""
    piece = bytearray()
    async for chunk in chunks_of(request, PIECE_BYTES):
        piece += chunk

    upload = _upload_name(who, sha256)
    offset = await run_in_threadpool(p.blobs.append, upload, upload_offset, bytes(piece), limit_bytes=size)
    return UploadState(offset=offset, size=size)


@router.post("/{sha256}/complete", response_model=Stored, responses={202: {"description": "Still working: ask again"}})
def complete(sha256: Digest, who: Starter, p: WithParts) -> Response:
    """Check the whole file and store it."""
    upload = _upload_name(who, sha256)
    stored = p.service.long_calls.result(f"model {upload}", lambda: _finish_upload(p, upload, sha256))
    if stored is None:  # still being checked: the caller asks again
        return JSONResponse({}, 202)
    return JSONResponse(stored.model_dump(), 200)


def _finish_upload(parts: Parts, upload: str, sha256: str) -> Stored:
    path = parts.blobs.finish(upload, sha256)
    read_layout(path)  # raises an error unless it is a valid model file
    return Stored(sha256=sha256, bytes=path.stat().st_size)


def _upload_name(account: Account, sha256: str) -> str:
    """Return an upload's name, which differs between accounts, so that none can damage another's upload."""
    return f"model-{sha256_hex(account.name.encode())[:16]}-{sha256}"
