"""The contributors of a run's versions."""

from murmur.coordinator.service.service import Service
from murmur.protocol.views import AssignmentView
from murmur.web.run.participation import ROUNDS, ROWS, participation_table

from ..federation import HOSPITALS, SAID_SILENT, Federation

RUN = "heart-disease"


def test_each_client_has_a_strip_of_the_versions_that_it_is_in(console: Service) -> None:
    table = participation_table(console.run(RUN))
    va = next(p for p in table.rows if p.client == "va")
    assert (va.counted, va.asked, va.missed) == (15, 17, f"round 17: {SAID_SILENT}")
    assert str(va.strip).count('class="cell ok"') == 15 and str(va.strip).count('class="cell bad"') == 2
    assert [(p.counted, p.asked) for p in table.rows if p.client != "va"] == [(17, 17)] * 3
    assert (table.first, table.last, table.more) == (1, 17, 0)


def test_a_round_that_did_not_ask_a_client_is_not_held_against_it(console: Service, federation: Federation) -> None:
    federation.add_client("new")
    federation.add_run("young", 1)
    federation.choose("young", "new", *HOSPITALS)
    federation.commit_round("young")
    row = next(p for p in participation_table(console.run("young")).rows if p.client == "new")
    assert (row.counted, row.asked, row.seldom) == (1, 1, False)
    assert str(row.strip).count('class="cell todo"') == 1


def test_a_long_run_of_many_clients_shows_its_newest_rounds_and_who_was_missing_most(console: Service) -> None:
    detail = console.run(RUN)
    one = detail.rounds[0]
    states = {f"c{i:03d}": "dropped" if i == 77 else "counted" for i in range(100)}
    parts = tuple(AssignmentView(client=name, state=state) for name, state in states.items())
    rounds = tuple(one.model_copy(update={"n": n, "version": n, "assignments": parts}) for n in range(1, 101))
    table = participation_table(detail.model_copy(update={"rounds": rounds}))
    assert (table.first, table.last) == (101 - ROUNDS, 100)
    assert (len(table.rows), table.more) == (ROWS, 100 - ROWS)
    assert table.rows[0].client == "c077" and table.rows[0].seldom
