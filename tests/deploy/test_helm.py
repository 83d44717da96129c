"""The charts pass Helm's own check, and their manifests the schemas of Kubernetes."""

import json
import shutil
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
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
UPGRADE = ("--dry-run=server", "--is-upgrade", "--disable-openapi-validation")

pytestmark = [pytest.mark.release, pytest.mark.skipif(not shutil.which("helm"), reason="helm is not installed")]


def helm(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["helm", *arguments], capture_output=True, text=True)


def render(chart: str, values: str, *flags: str) -> dict[str, Any]:
    """Manifests by kind."""
    rendered = helm("template", "test", str(CHARTS / chart), "--set", values, *flags)
    assert rendered.returncode == 0, rendered.stderr
    return {manifest["kind"]: manifest for manifest in yaml.safe_load_all(rendered.stdout) if manifest}


@pytest.mark.matrix(at_most=4)
@pytest.mark.parametrize(
    ("chart", "values", "kinds"),
    [
        ("murmur-coordinator", "publicHost=c.example", {"StatefulSet", "Service"}),
        ("murmur-coordinator", SEVERAL, {"StatefulSet", "Service", "Ingress"}),
        ("murmur-client", "name=st-mary,join.value=murmur://x,gpus=2", {"Secret", "StatefulSet"}),
        ("murmur-client", "name=st-mary,join.secret=join,settingsSecret=more,tolerations[0].key=gpu", {"StatefulSet"}),
        ("murmur-client", "name=a,join.secret=j,data.hostPath.path=/x,dataGroups={2000},image.tag=3", {"StatefulSet"}),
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
    assert pod["volumes"][0] == {"name": "site", "nfs": {"server": "f", "path": "/x", "readOnly": True}}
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


def pod_template(chart: str, values: str) -> dict[str, Any]:
    return render(chart, values)["StatefulSet"]["spec"]["template"]


@pytest.mark.parametrize(
    "data",
    ["", "data.persistentVolumeClaim.readOnly=false", "data.csi.driver=d"],
)
def test_kubernetes_may_not_change_the_permissions_of_a_site_s_files(data: str):
    volume = pod_template("murmur-client", f"name=a,join.secret=j,{data}")["spec"]["volumes"][0]
    assert volume.pop("name") == "site"
    assert [source["readOnly"] for source in volume.values()] == [True]


def test_a_corrected_invitation_replaces_the_pod():
    assert pod_template("murmur-client", "name=a,join.value=x") != pod_template("murmur-client", "name=a,join.value=y")


@pytest.mark.parametrize(
    ("chart", "values"), [("murmur-client", "name=a,join.secret=j"), ("murmur-coordinator", "publicHost=c.example")]
)
@pytest.mark.parametrize(("tag", "policy", "revision"), [("latest", "Always", "1"), ("3", "IfNotPresent", "0")])
def test_only_the_tag_latest_is_pulled_again_with_every_upgrade(
    chart: str, values: str, tag: str, policy: str, revision: str
):
    spec = render(chart, f"{values},image.tag={tag}")["StatefulSet"]["spec"]
    (container,) = spec["template"]["spec"]["containers"]
    assert (container["image"], container["imagePullPolicy"]) == (f"{chart}:{tag}", policy)
    assert spec["template"]["metadata"]["annotations"]["murmur/revision"] == revision
    assert spec["podManagementPolicy"] == "Parallel"


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Any]]:
    """The StatefulSet that a substitute for the API server has: two pods of release 1."""
    pod = {"spec": {"containers": [{"image": "murmur-coordinator:1"}]}}
    stateful_set = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "test"}} | {
        "spec": {"podManagementPolicy": "OrderedReady", "template": pod},
        "status": {"replicas": 2},
    }
    kinds = {"api/v1": "Service", "apis/apps/v1": "StatefulSet", "apis/networking.k8s.io/v1": "Ingress"}
    answers: dict[str, Any] = {
        f"/{group}": {"resources": [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True, "verbs": ["get"]}]}
        for group, kind in kinds.items()
    }
    versions = {name: [{"groupVersion": f"{name}/v1", "version": "v1"}] for name in ("apps", "networking.k8s.io")}
    answers["/api"] = {"versions": ["v1"]}
    answers["/apis"] = {"groups": [{"name": name, "versions": versions[name]} for name in versions]}
    answers["/apis/apps/v1/namespaces/default/statefulsets/test"] = stateful_set

    class Api(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(answers.get(self.path.partition("?")[0], {})).encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Api) as server:
        cluster = {"name": "c", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}
        config = {"clusters": [cluster], "contexts": [{"name": "c", "context": {"cluster": "c"}}]}
        (tmp_path / "config").write_text(json.dumps(config | {"current-context": "c"}))
        monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
        monkeypatch.setenv("KUBECACHEDIR", str(tmp_path / "cache"))
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield stateful_set
        server.shutdown()


@pytest.mark.parametrize(
    ("pods", "tag", "replicas", "refused"),
    [
        (2, "2", 2, True),
        (2, "2", 1, True),
        (1, "2", 2, True),
        (2, "latest", 2, True),
        (2, "1", 3, False),
        (2, "2", 0, False),
        (0, "2", 2, False),
        (1, "2", 1, False),
    ],
)
def test_two_releases_never_share_a_database(
    installed: dict[str, Any], pods: int, tag: str, replicas: int, refused: bool
):
    installed["status"]["replicas"] = pods
    values = f"{SEVERAL},image.tag={tag},replicas={replicas}"
    done = helm("template", "test", str(CHARTS / "murmur-coordinator"), "--set", values, *UPGRADE)
    assert (done.returncode, "stop all coordinators" in done.stderr) == (refused, refused), done.stderr


def test_an_installed_agent_keeps_the_policy_that_kubernetes_cannot_change(installed: dict[str, Any]):
    spec = render("murmur-client", "name=a,join.secret=j", *UPGRADE)["StatefulSet"]["spec"]
    assert spec["podManagementPolicy"] == "OrderedReady"
