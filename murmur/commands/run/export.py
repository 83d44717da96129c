"""`murmur run export`: export a run to a file or a tracking server, with the coordinator's sinks."""

from contextlib import closing

from pydantic import TypeAdapter, ValidationError

from murmur.client import Client
from murmur.commands.output import err, plain
from murmur.coordinator.sinks import SinkSettings, open_sink, send_events
from murmur.protocol.errors import OperatorError
from murmur.protocol.mistakes import explain
from murmur.protocol.views import OVER, EventView

MAX_LISTED_REJECTIONS = 3  # in the error message


def export(client: Client, run: str, to: str, where: str, *, follow: bool) -> None:
    """Export all of a run's events to a sink. The export can be repeated.

    Args:
        client: The connection to the coordinator.
        run: The run's id.
        to: The kind of sink, such as "csv" or "mlflow".
        where: The sink's file, folder or address.
        follow: Also export new events, until the run ends.

    Raises:
        OperatorError: The sink's settings are invalid, or it rejected some events. The others are exported then.
    """
    settings = _sink_settings(to, where)
    client.run(run)  # raises an error for an unknown run

    with closing(open_sink(settings)) as sink:
        # Send past events at once, because each call of `send_events` reads the run again and waits for the disk.
        past_events = list(client.history(run))
        rejections = send_events(sink, client, client.pull, past_events, note=_print_note)
        if follow and not any(map(_ends_run, past_events)):
            for event in client.watch(run, past_events[-1].id):
                rejections += send_events(sink, client, client.pull, [event], note=_print_note)
    if rejections:
        raise OperatorError(f"exported; rejected: {'; '.join(rejections[:MAX_LISTED_REJECTIONS])}")


def _sink_settings(to: str, where: str) -> SinkSettings:
    """Return a sink's settings from --format and --out, or raise OperatorError with their first mistake."""
    location_key = "url" if to in ("mlflow", "webhook") else "path"
    try:
        return TypeAdapter(SinkSettings).validate_python({"kind": to, location_key: where})
    except ValidationError as error:
        mistake = error.errors()[0]
        if mistake["type"] == "union_tag_invalid":  # an unknown kind
            advice = "choose csv, jsonl, tensorboard or mlflow"
        else:
            advice = f"{mistake['loc'][-1]}: {explain(mistake)}"
        raise OperatorError(f"--format {to} --out {where}: {advice}") from None


def _ends_run(event: EventView) -> bool:
    return event.kind == "run" and event.data.get("state") in OVER


def _print_note(text: str) -> None:
    err.print(f"[yellow]note[/]: {plain(text)}", soft_wrap=True)
