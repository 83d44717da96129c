"""`murmur run export`: export a run to a file or a tracking server, with the coordinator's sinks."""

from __future__ import annotations

from contextlib import closing

from pydantic import TypeAdapter, ValidationError

from murmur.client import Client
from murmur.coordinator.sinks import SinkSettings, open_sink, tell
from murmur.output import err, plain
from murmur.protocol.errors import OperatorError
from murmur.protocol.mistakes import explain
from murmur.protocol.views import OVER

SHOWN = 3  # rejected events in the message


def export(client: Client, run: str, to: str, where: str, *, follow: bool) -> None:
    """Export all of a run's events to a sink; can be repeated. to: its kind; where: its file, folder or address."""
    given = {"kind": to, "url" if to in ("mlflow", "webhook") else "path": where}
    try:
        settings: SinkSettings = TypeAdapter(SinkSettings).validate_python(given)
    except ValidationError as error:
        found = error.errors()[0]
        kinds = found["type"] == "union_tag_invalid"
        said = "choose csv, jsonl, tensorboard or mlflow" if kinds else f"{found['loc'][-1]}: {explain(found)}"
        raise OperatorError(f"--to {to} --out {where}: {said}") from None
    client.run(run)  # raises an error for an unknown run
    with closing(open_sink(settings)) as sink:
        known = list(client.history(run))  # all at once, because each call reads the run again and waits for the disk
        rejected = tell(sink, client, client.pull, known, note=_note)
        if follow and not any(event.kind == "run" and event.data.get("state") in OVER for event in known):
            for event in client.watch(run, known[-1].id):
                rejected += tell(sink, client, client.pull, [event], note=_note)
    if rejected:
        raise OperatorError(f"exported; rejected: {'; '.join(rejected[:SHOWN])}")


def _note(text: str) -> None:
    err.print(f"[yellow]note[/]: {plain(text)}", soft_wrap=True)
