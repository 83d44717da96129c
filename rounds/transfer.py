"""The sizes of the files that the clients of a round download and upload."""

from typing import NamedTuple

from murmur.privacy.terms import context_of
from murmur.protocol.controls import download_bytes
from murmur.protocol.messages import Assignment, Kind
from murmur.protocol.tensors import Layout, masked_layout


class Transfer(NamedTuple):
    """The bytes of the clients' uploads and downloads. Messages, such as keys and shares, are not included."""

    sent_bytes: int
    received_bytes: int


def transfer_of(assignment: Assignment, version: Layout, clients: int) -> Transfer:
    """Return the transfer of clients that each download a version and complete this assignment."""
    sent_bytes = upload_bytes(assignment, assignment.sent_layout(version))
    received_bytes = download_bytes(assignment.method, version) if assignment.controls else version.file_bytes
    return Transfer(sent_bytes=clients * sent_bytes, received_bytes=clients * received_bytes)


def upload_bytes(assignment: Assignment, sent: Layout, ring_bits: int = 0) -> int:
    """Return the size of a client's upload.

    Args:
        assignment: What the client is asked to do.
        sent: The layout of the tensors whose change it sends.
        ring_bits: The bits of a masked value, if they are not those of the assignment.
    """
    if assignment.secure:
        context = context_of(assignment, sent, assignment.secure)
        return masked_layout(context.dim, context.aux, ring_bits or context.ring_bits).file_bytes
    if assignment.kind is not Kind.TRAIN:  # plain metrics are part of a message
        return 0
    return sent.update(assignment.train.wire).file_bytes
