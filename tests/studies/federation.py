"""Sites with a memory, and a server that keeps all it receives: a study's analyses in one process, without masks."""

import csv
import random
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from murmur import Server, Tensors
from murmur.protocol.study_results import read_result
from murmur.studies import plan
from murmur.studies.disclosure.analysis import VERDICT
from murmur.studies.disclosure.cells import SiteData
from murmur.studies.site import StudyTable
from murmur.tables.study import load_study

Row = dict[str, Any]


class Federation:
    """Sites with these tables. `policies` has further arguments of `StudyTable` by site.

    Attributes:
        sums: What the server received in the last run.
        verdict: The verdict under which the sites computed the last sum.
    """

    def __init__(
        self, folder: Path, dictionary: str, tables: Mapping[str, list[Row]], **policies: Mapping[str, Any]
    ) -> None:
        folder.mkdir(exist_ok=True)
        (folder / "study.toml").write_text(dictionary)
        self.folder, self.tables, self.study = folder, tables, load_study(folder / "study.toml")
        self.sites, self.release, self.sums, self.model = dict[str, StudyTable](), 1, list[Tensors](), Tensors()
        self.verdict = Tensors()
        self.sharing_totals: tuple[str, ...] = ()
        for name in tables:
            self.write(name)
            (folder / f"{name}.toml").write_text(f'study = "study.toml"\ntable = "{name}.csv"\n')
            (folder / name).mkdir()
            (folder / name / "secret").write_text(f"{folder.name}/{name}"[-32:])  # so that padding can be repeated
            policy = {"memory": str(folder / name), **policies.get(name, {})}
            self.sites[name] = StudyTable(folder / f"{name}.toml", **policy)

    @property
    def everyone(self) -> list[Row]:
        return [row for rows in self.tables.values() for row in rows]

    def write(self, site: str) -> None:
        with (self.folder / f"{site}.csv").open("w", newline="") as file:
            writer = csv.DictWriter(file, [*self.study.columns], extrasaction="ignore")
            writer.writeheader()
            writer.writerows(self.tables[site])

    def stats(self) -> Any:
        return self.run(plan.statistics(self.study))

    def fit(self, formula: str, family: str = "auto") -> Any:
        return self.run(plan.regression(self.study, formula, family))

    def run(self, analysis: plan.Analysis) -> Any:
        return self.together([analysis])[0]

    def together(self, analyses: Sequence[plan.Analysis]) -> list[Any]:
        """The results of runs whose rounds alternate."""
        names, self.sums = tuple(self.sites), []
        servers = [Server(model=Tensors(), round=0, clients=names, asked=names, rng=random.Random(0)) for _ in analyses]
        runs = [(replace(one, release=self.release), server) for one, server in zip(analyses, servers, strict=True)]
        while runs := [(analysis, server) for analysis, server in runs if analysis.ask(server)]:
            for analysis, server in runs:
                server.round += 1
                self.verdict = server.model.under(VERDICT)
                self.sums.append(self._sum(analysis, server))
                analysis.step(server, self.sums[-1])
        self.model = servers[-1].model
        return [read_result(server.model) for server in servers]

    def row_sets(self, analysis: plan.Analysis) -> dict[str, np.ndarray]:
        """The row sets of the last run, after padding, as masks of `everyone`."""
        by_site = [*self._site_data(analysis).values()]
        return {name: np.concatenate([data.rows[name] for data in by_site]) for name in by_site[0].rows}

    def encoded_rows(self, analysis: plan.Analysis) -> tuple[dict[str, np.ndarray], np.ndarray, np.ndarray]:
        """For `everyone`: the analysis' columns as numbers, the number of each row's person, and its site."""
        by_site = self._site_data(analysis)
        names = analysis.parsed_dictionary.columns
        columns = {name: np.concatenate([data.columns[name] for data in by_site.values()]) for name in names}
        owners = np.array([(site, person) for site, data in by_site.items() for person in data.people])
        _, people = np.unique(owners, axis=0, return_inverse=True)
        return columns, people, owners[:, 0]

    def _site_data(self, analysis: plan.Analysis) -> dict[str, SiteData]:
        analysis = replace(analysis, release=self.release)
        sites = self.sites.items()
        return {
            site: analysis._read_table(
                table, self.verdict, site, shares_totals=site in self.sharing_totals
            ).usable_data()
            for site, table in sites
        }

    def _sum(self, analysis: plan.Analysis, server: Server) -> Tensors:
        total = {name: torch.zeros(sent.shape).double() for name, sent in analysis.sends(server.model).items()}
        for name, table in self.sites.items():
            site: Any = SimpleNamespace(client=name, round=server.round, before=server.model, data=lambda t=table: t)
            site.state = {"shares_totals": name in self.sharing_totals}
            sent = analysis.work(site)
            assert sent.keys() == total.keys()
            total = {key: total[key] + sent[key] for key in total}
        return Tensors(total)
