"""One site that trains on several machines, without a scheduler. Imports no torch.

    agent (`roster`) ── TCP (`wire`) ── `murmur client ranks --agent` on each further machine (`member`)

The agent numbers the ranks, and each machine forks its own (`local_ranks`). Together they are a `group`, whose ranks
talk through torch.distributed. After any loss, the agent ends the whole group and starts another.
"""
