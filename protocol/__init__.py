"""What agents and the coordinator share: messages, recipes, tensor files, errors. Imports no other part of Murmur."""

PROTOCOL_VERSION = 1
"""Both sides state this in the header `Murmur-Protocol`. A peer that states another version is refused."""
