"""`murmur run logs --site`: what a site's script has printed."""

from murmur.client import Client
from murmur.commands.output import err, out, plain, print_json
from murmur.protocol.errors import OperatorError


def show_output(client: Client, run_id: str, site: str, *, as_json: bool) -> None:
    """Print a site's answer. Ask for one, unless the site has answered since the run has ended."""
    run = client.run(run_id, rounds=0).run
    if not run.is_script or run.simulation:
        raise OperatorError(f"{run_id} has no script at real sites, so they keep no output")
    output = next((output for output in client.script_outputs(run_id) if output.client == site), None)
    is_complete = output and output.sent_at and run.finished_at and output.sent_at >= run.finished_at
    if not is_complete:
        client.ask_for_output(run_id, site)

    if as_json and output:
        return print_json(output.model_dump(mode="json") | {"is_wanted": not is_complete})
    if output and output.text:
        lines = output.text.expandtabs().splitlines()
        out.print(plain("\n".join("".join(filter(str.isprintable, line)) for line in lines)), soft_wrap=True)
    if not is_complete:
        which = "newer output" if output and output.text else "output"
        err.print(f"Asked {plain(site)} for its script's {which}. Repeat this command once its staff have sent it.")
