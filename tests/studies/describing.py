"""`murmur images describe` for sites whose figures are given."""

from torch.utils.data import TensorDataset

from murmur.simulation import simulate
from murmur.studies.scans import Scans


class Site:
    def __init__(self, values):
        self.values = values

    def data(self, split):
        return TensorDataset(self.values) if split == "train" else None


def describe(sites, secure=False):
    return simulate([Site(values) for values in sites], algorithm=Scans(), secure=secure, rounds=1).state_dict()
