"""The coordinator: serves agents and users, advances the rounds, and stores their results.

docs/architecture.md follows a round. A request takes these steps:

1. `serve.py` accepts it. Frequent requests of agents, such as polls and heartbeats, bypass FastAPI (`api/http.py`).
2. A route in `api/` or `web/pages/` checks the caller and its role.
3. A service does the work, without HTTP: `service/agents.py` for agents, `service/service.py` for users.
4. A method of `store/` runs one transaction. Its commit wakes long polls, open pages and the conductor
   (`core/wakeups.py`).

A round may close without a slow site (`core/slow_sites.py`, `store/late_work.py`). The agent keeps the late update,
scales it down by its age, and sends it in a later round. Simulations use the same rules (`protocol/late_updates.py`).

To detect a restored backup, an agent compares its records with the coordinator's whenever it connects
(`protocol/catch_up.py`). A restored site recovers its privacy ledger, journal and denials, and stops
(`store/site_memories.py`). A restored coordinator records the attempts that it has lost, so that their privacy cost
counts and their rounds are repeated with the same cohorts (`store/restores.py`).
"""
