"""FedDyn: a linear term per site aligns the sites' optima.

Options:
    alpha: weight of the linear and the proximal term; larger values keep the sites closer to the global model.

Fast version: none; this file always runs.

Source: Acar et al. 2021, "Federated Learning Based on Dynamic Regularization", arXiv:2111.04263.
"""

from murmur import Algorithm, Server, Site, Tensors


class FedDyn(Algorithm):
    alpha: float = 0.1
    weighting = "uniform"

    def work(self, site: Site) -> Tensors:
        h = site.state.get("h", site.before * 0)
        site.train(lambda gradients, weights: gradients - h + self.alpha * (weights - site.before))
        site.state["h"] = h - self.alpha * (site.weights - site.before)
        return site.change

    def step(self, server: Server, mean: Tensors) -> None:
        share = len(server.asked) / len(server.clients)
        h = server.state.get("h", mean * 0) - self.alpha * share * mean
        server.state["h"] = h
        server.model = server.model + mean - h / self.alpha
