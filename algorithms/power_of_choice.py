"""Power-of-choice: some sites measure the model, and those with the highest loss train it.

Every second round only measures, so a run of 100 rounds trains 50 times.

Options:
    candidates: number of sites, drawn at random, that measure the model (the paper's d).
    chosen: number of candidates that train.

Fast version: none; this file always runs.

Source: Cho et al. 2020, "Client Selection in Federated Learning: Convergence Analysis and Power-of-Choice Selection
Strategies", arXiv:2010.01243.
"""

from murmur import Algorithm, Ask, Server


class PowerOfChoice(Algorithm):
    candidates: int = 12
    chosen: int = 4
    sees = "metrics"

    def ask(self, server: Server) -> Ask:
        if server.round % 2:
            return Ask(server.rng.sample(server.clients, self.candidates), measure=True)
        losses = {client: server.reports[client]["loss"] for client in server.asked}
        return Ask(sorted(losses, key=lambda client: losses[client])[-self.chosen :])
