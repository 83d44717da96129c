"""FedRep: all sites share the body of the model, and each has its own head.

Options:
    head: pattern for the names of the parameters that stay at each site.
    head_epochs: passes over the data that train the head, before the body trains as the recipe says.

Fast version: none; this file always runs.

Source: Collins et al. 2021, "Exploiting Shared Representations for Personalized Federated Learning",
arXiv:2102.07078.
"""

from murmur import Algorithm, Site, Tensors


class FedRep(Algorithm):
    head: str = "head.*"
    head_epochs: int = 2

    def sends(self, model: Tensors) -> Tensors:
        return model.without(self.head)

    def use(self, site: Site) -> None:
        site.weights = site.state.get("head", {})

    def work(self, site: Site) -> Tensors:
        self.use(site)
        site.train(only=self.head, epochs=self.head_epochs)
        site.state["head"] = site.weights.only(self.head)
        site.train(but=self.head)
        return site.change.without(self.head)
