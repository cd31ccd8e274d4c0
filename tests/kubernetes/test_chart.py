"""What the chart renders. It needs helm, and no cluster."""

import shutil
import subprocess
from pathlib import Path

import yaml

CHART = Path(__file__).resolve().parents[2] / "contrib/helm/zabfs"
CLUSTER_WIDE = ("ClusterRole", "CSIDriver", "StorageClass", "ValidatingAdmissionPolicy")


def render(values="{}", chart=CHART):
    command = ["helm", "template", "app", chart, "--namespace=storage", "--values=-"]
    text = subprocess.run(command, input=values, stdout=subprocess.PIPE, text=True, check=True).stdout
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in yaml.safe_load_all(text) if one}


def pods(objects):
    return {name: one["spec"]["template"] for name, one in objects.items() if "template" in one.get("spec", {})}


def containers(objects):
    return [one for pod in pods(objects).values() for one in pod["spec"]["containers"] + pod["spec"].get("initContainers", [])]


def test_every_container_has_requests_that_its_limits_allow():
    for values in ("{}", "servers: {rescueImage: busybox}"):
        assert all(set(one["resources"]["requests"]) == {"cpu", "memory"} for one in containers(render(values)))
    server = pods(render("servers: {resources: {limits: {cpu: 100m}}}"))["StatefulSet/app-server"]["spec"]["containers"][0]
    assert server["resources"] == {"limits": {"cpu": "100m"}, "requests": {"memory": "256Mi"}}


def test_rendered_manifests_name_their_namespace_and_replace_their_job():
    old, new = render(), render("image: {tag: 20270104}\nstorageClass: {parameters: {inodes: 10000000}}")
    assert all(name.startswith(CLUSTER_WIDE) or one["metadata"]["namespace"] == "storage" for name, one in old.items())
    assert [name[:4] for name in old.keys() ^ new.keys()] == ["Job/", "Job/"]
    assert {one["image"] for one in containers(new)} == {"localhost/zabfs:20270104"}
    assert new["StorageClass/zabfs"]["parameters"] == {"inodes": "10000000"}


def test_write_through_becomes_a_mount_option_as_people_type_it():
    def options(values):
        return render(f"storageClass: {values}")["StorageClass/zabfs"].get("mountOptions")

    assert options("{}") is None and options("{writeThrough: null}") is None
    assert options("{writeThrough: always, mountOptions: [noexec]}") == ["write_through=always", "noexec"]
    assert options("{writeThrough: off}") == options("{writeThrough: 'off'}") == ["nowrite_through"]


def test_it_can_be_another_charts_dependency(tmp_path):
    shutil.copytree(CHART, tmp_path / "charts/zabfs")
    dependency = "{name: zabfs, version: '*', condition: zabfs.enabled}"
    (tmp_path / "Chart.yaml").write_text(f"{{apiVersion: v2, name: app, version: 1.0.0, dependencies: [{dependency}]}}")
    objects = render("zabfs: {enabled: true, fullnameOverride: files}", tmp_path)
    assert "StatefulSet/files-server" in objects and "app-" not in yaml.dump(objects)
    assert not render("zabfs: {enabled: false}", tmp_path)


def test_values_add_to_what_the_servers_need():
    zone = {"topologyKey": "topology.kubernetes.io/zone"}
    servers = {
        "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [zone]}},
        "podLabels": {"team": "a", "app.kubernetes.io/component": "other"},
        "podAnnotations": {"note": "b"},
        "priorityClassName": "",
    }
    objects = render(yaml.dump({"servers": servers, "fsGroupPolicy": "None"}))
    pod = pods(objects)["StatefulSet/app-server"]
    terms = pod["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert [term["topologyKey"] for term in terms] == [zone["topologyKey"], "kubernetes.io/hostname"]
    assert [pod["metadata"]["labels"][key] for key in ("team", "app.kubernetes.io/component")] == ["a", "server"]
    assert (pod["metadata"]["annotations"], pod["spec"]["priorityClassName"]) == ({"note": "b"}, "")
    assert pod["spec"]["serviceAccount"] == pod["spec"]["serviceAccountName"], "a rollback would leave it behind"
    assert objects["CSIDriver/csi.zabfs"]["spec"]["fsGroupPolicy"] == "None"
