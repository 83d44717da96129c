"""Local training with torch, in one process or several. Only ranks and simulations import this."""

from murmur.protocol.system.kernels import settle

settle()
