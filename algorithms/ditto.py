"""Ditto: each site also trains a personal model, which stays close to the global one and never leaves the site.

Options:
    pull: how strongly the personal model is pulled toward the global one (the paper's lambda); 0 trains it alone.

Fast version: none; this file always runs.

Source: Li et al. 2021, "Ditto: Fair and Robust Federated Learning Through Personalization", arXiv:2012.04221.
"""

from murmur import Algorithm, Site, Tensors


class Ditto(Algorithm):
    pull: float = 0.05

    def use(self, site: Site) -> None:
        site.weights = site.state.get("own", {})

    def work(self, site: Site) -> Tensors:
        site.train()
        change = site.change
        site.weights = site.state.get("own", site.before)
        site.train(lambda gradients, weights: gradients + self.pull * (weights - site.before))
        site.state["own"] = site.weights
        return change
