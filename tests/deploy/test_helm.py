"""The charts pass Helm's own check, and their manifests the schemas of Kubernetes."""

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from murmur.coordinator.api.uploads import PIECE_BYTES

CHARTS = Path(__file__).parents[2] / "deploy" / "helm"
SEVERAL = (
    "publicHost=c.example,replicas=2,ingress.enabled=true,tls.secret=tls,database.url=postgresql://m@db/m,"
    "database.secret=db,blobs.location=s3://bucket/m,blobs.secret=s3,settingsSecret=more,image.pullSecret=pull"
)

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("helm"), reason="helm is not installed")]


def helm(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["helm", *arguments], capture_output=True, text=True)


def render(chart: str, values: str) -> dict[str, Any]:
    """Manifests by kind."""
    rendered = helm("template", "test", str(CHARTS / chart), "--set", values)
    assert rendered.returncode == 0, rendered.stderr
    return {manifest["kind"]: manifest for manifest in yaml.safe_load_all(rendered.stdout) if manifest}


@pytest.mark.parametrize(
    ("chart", "values", "kinds"),
    [
        ("murmur-coordinator", "publicHost=c.example", {"StatefulSet", "Service"}),
        ("murmur-coordinator", SEVERAL, {"StatefulSet", "Service", "Ingress"}),
        ("murmur-client", "name=st-mary,join.value=murmur://x,gpus=2", {"Secret", "StatefulSet"}),
        ("murmur-client", "name=st-mary,join.secret=join,settingsSecret=more,tolerations[0].key=gpu", {"StatefulSet"}),
    ],
)
def test_manifests_fit_the_schemas_of_kubernetes(chart: str, values: str, kinds: set[str]):
    schemas = pytest.importorskip("kubernetes_validate", reason="kubernetes-validate is not installed")
    checked = helm("lint", "--strict", str(CHARTS / chart), "--set", values)
    assert checked.returncode == 0, checked.stdout
    manifests = render(chart, values)
    assert set(manifests) == kinds
    for manifest in manifests.values():
        schemas.validate(manifest, schemas.latest_version(), strict=True)


def test_a_site_s_volume_gpus_and_lists_reach_the_pod():
    values = "name=a,join.secret=j,gpus=2,data.nfs.server=f,data.nfs.path=/x,settings.POLICY__ALGORITHMS={fedavg}"
    pod = render("murmur-client", values)["StatefulSet"]["spec"]["template"]["spec"]
    assert pod["volumes"][0] == {"name": "site", "nfs": {"server": "f", "path": "/x"}}
    (agent,) = pod["containers"]
    assert agent["resources"]["limits"] == {"memory": "8Gi", "nvidia.com/gpu": 2}
    assert {"name": "MURMUR_CLIENT_POLICY__ALGORITHMS", "value": '["fedavg"]'} in agent["env"]


def test_the_ingress_allows_long_polls_and_the_pieces_of_uploads():
    manifests = render("murmur-coordinator", SEVERAL)
    nginx = {key.partition("/")[2]: text for key, text in manifests["Ingress"]["metadata"]["annotations"].items()}
    assert int(nginx["proxy-body-size"].removesuffix("m")) << 20 > PIECE_BYTES
    assert int(nginx["proxy-read-timeout"]) > 280


def test_several_coordinators_without_a_common_database_are_refused():
    done = helm("template", "test", str(CHARTS / "murmur-coordinator"), "--set", "publicHost=c.example,replicas=2")
    assert done.returncode != 0 and "several replicas need database.url, blobs.location and tls.secret" in done.stderr
