"""The agent: asks its coordinator for work and does it.

1. `conversation.py` handles one assignment. Training runs in other processes (`clients/trainer/processes.py`).
2. `trainings.py` keeps the update until the round commits, so that a new attempt only has to mask it again.
3. `masked_round.py` masks it. The site refuses to help unmask a sum that could be subtracted from an earlier one
   (`privacy/sum_history.py`).
4. The upload is recorded (`clients/site/outgoing.py`) and sent (`coordinator_api.py`); an interrupted one resumes. An
   update of up to 16 KiB is sent inside the signed message that completes the upload.
"""
