"""Installs the Helm chart, and performs the tasks of docs/operations/kubernetes.md: chart.py PROGRAM [--short]"""

import subprocess
import sys
from pathlib import Path

from containers import WORK, Image, Load, Network, members, run, step, wait_for
from kubelet import DNS_CACHE_SECONDS, MISSING_TAG, Api, Kubelet

CHART = "packaging/helm"
ALL_OPTIONS = "tls.existingSecret=tls,backup.enabled=true,serviceMonitor.enabled=true,example.enabled=true,env.PONTOON_SESSIONS_MAX=1000000"
OTHER_OPTIONS = "existingSecret=own,antiAffinity=preferred,storage.className=fast,backup.existingClaim=own,priorityClassName=high"
SHORT_PAUSES = f"stop.drainSeconds=0,minReadySeconds={2 * DNS_CACHE_SECONDS}"
SERVERS = "app.kubernetes.io/instance=pontoon,app.kubernetes.io/component=server"
IS_SHORT = "--short" in sys.argv


def kubectl(*words, **options):
    return run("kubectl", *words, **options)


def upgrade(values):
    run("helm", "upgrade", "pontoon", CHART, "--reuse-values", "--set", values)


def assert_refused(reason, *command, **options):
    done = subprocess.run(command, capture_output=True, text=True, **options)
    assert done.returncode and reason in done.stderr, done


def server(number):
    return kubelet.pods[f"pontoon-{number}"]


def await_rollout(replicas):
    def is_done():
        found = api.get("statefulsets/pontoon", "apis/apps/v1")
        status, counts = found["status"], ("replicas", "readyReplicas", "updatedReplicas")
        is_current = status.get("observedGeneration") == found["metadata"]["generation"]
        return is_current and all(status.get(count) == replicas for count in counts)

    wait_for(f"{replicas} ready servers", is_done)


def await_members(*ids):
    """Waits until the servers are healthy. They must have these ids."""
    await_rollout(len(ids))
    found = members(server(len(ids) - 1).container, len(ids))
    assert found == {f"pontoon-{number}": member for number, member in enumerate(ids)}, found


def await_successor(pod):
    wait_for(f"a new {pod.name}", lambda: kubelet.pods[pod.name] is not pod and kubelet.pods[pod.name].container)


def lose_volume(number):
    pod = server(number)
    pod.die()
    kubectl("delete", "pvc", f"data-{pod.name}", "--wait=false")
    kubectl("delete", "pod", pod.name, "--wait=false")
    await_successor(pod)


def await_line(number, text):
    wait_for(f"pod {number} to say {text!r}", lambda: text in (WORK / f"pontoon-{number}.log").read_text())


def await_job(name):
    wait_for(f"the job {name}", lambda: api.get(f"jobs/{name}", "apis/batch/v1")["status"].get("succeeded"))


def greeting():
    return server(0).container.output("pontoon", "get", "greeting", "--timeout", "1m").strip()


def prepare():
    """Creates the objects that the chart expects with all options."""
    # Kubernetes refuses the pods unless they meet its strictest standard of security.
    kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
    # This stand-in for the Prometheus Operator's definition accepts any fields.
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {"group": "monitoring.coreos.com", "scope": "Namespaced", "names": {"plural": "servicemonitors", "kind": "ServiceMonitor"}}
    spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    definition = {"metadata": {"name": "servicemonitors.monitoring.coreos.com"}, "spec": spec}
    api.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    run(*new, "-subj", "/CN=authority", "-keyout", "ca.key", "-out", "ca.crt", cwd=WORK)
    extensions = ["-addext", "subjectAltName=DNS:*.pontoon-servers.default.svc.cluster.local", "-addext", "basicConstraints=CA:FALSE"]
    run(*new, "-subj", "/CN=pontoon", *extensions, "-CA", "ca.crt", "-CAkey", "ca.key", "-keyout", "tls.key", "-out", "tls.crt", cwd=WORK)
    kubectl("create", "secret", "generic", "tls", *(f"--from-file={WORK / file}" for file in ("ca.crt", "tls.crt", "tls.key")))


def install():
    step("Kubernetes: the API server accepts the chart with its defaults, and with other options")
    run("helm", "install", "default", CHART, "--namespace", "kube-public", "--set", "replicas=4")
    rendered = run("helm", "template", "other", CHART, "--set", f"{ALL_OPTIONS},{OTHER_OPTIONS}")
    kubectl("apply", "--dry-run=server", "--warnings-as-errors", "--filename", "-", input=rendered)

    step("Kubernetes: fewer replicas than members, long names, and a second rendering of the secrets are refused")
    # No pod of this namespace runs, so nothing else changes the status.
    ready = {"status": {"conditions": [{"type": "Ready", "status": "True"}]}}
    wait_for("pod 3", lambda: api.call("PATCH", "/api/v1/namespaces/kube-public/pods/default-pontoon-3/status", ready))
    assert_refused("is still a member", "helm", "upgrade", "default", CHART, "--namespace", "kube-public", "--set", "replicas=3")
    assert_refused("more than 128 characters", "helm", "template", "r" * 30, CHART, "--namespace", "n" * 30)
    secret = lambda: run("helm", "template", "rendered", CHART, "--show-only", "templates/secret.yaml")
    kubectl("apply", "--filename", "-", input=secret())
    assert_refused("immutable", "kubectl", "apply", "--filename", "-", input=secret())

    step("Kubernetes: the first start, with all options")
    run("helm", "install", "pontoon", CHART, "--set", ALL_OPTIONS, "--set", SHORT_PAUSES if IS_SHORT else f"image.tag={MISSING_TAG}")
    if not IS_SHORT:
        correct_image()
    await_members(1, 2, 3)
    assert not api.get("secrets/pontoon").get("immutable"), "nobody could change the password"
    server(0).container.output("pontoon", "put", "greeting", "hello", "--timeout", "1m")
    monitor = api.get("servicemonitors/pontoon", "apis/monitoring.coreos.com/v1")["spec"]
    selector = ",".join(f"{label}={value}" for label, value in monitor["selector"]["matchLabels"].items())
    assert [service["metadata"]["name"] for service in api.get(f"services?labelSelector={selector}")["items"]] == ["pontoon-servers"]
    assert "pontoon_has_leader 1" in server(0).fetch(monitor["endpoints"][0]["port"], monitor["endpoints"][0]["path"], 60)
    budget = lambda: api.get("poddisruptionbudgets/pontoon", "apis/policy/v1")["status"]
    wait_for("a budget of one", lambda: (budget()["expectedPods"], budget()["disruptionsAllowed"]) == (3, 1))


def correct_image():
    step("Kubernetes: the image was wrong, and the rollout of the right one stops at the first pod")
    wait_for("three pods", lambda: len(api.get(f"pods?labelSelector={SERVERS}")["items"]) == 3)
    upgrade("image.tag=right")
    await_line(2, "waits for the others")
    assert "pontoon-1" not in kubelet.pods
    kubectl("delete", "pod", "--selector", SERVERS)


def restart_one_by_one():
    step("Kubernetes: a rolling restart")
    before = [server(number).host.address for number in range(3)]
    upgrade("podAnnotations.restarted=once,newCluster=false")
    await_members(1, 2, 3)
    assert all(server(number).host.address not in before for number in range(3))


def replace_first_server():
    step("Kubernetes: the machine of pod 0 dies with its volume")
    lose_volume(0)
    wait_for("the new member", lambda: server(0).is_ready)
    # The new member doesn't vote yet. Without the hook, this would leave no majority.
    step("Kubernetes: pod 1 is deleted as soon as pod 0 is ready")
    pod = server(1)
    kubectl("delete", "pod", pod.name, "--wait=false")
    await_successor(pod)
    assert pod.has_passed_hook, "pod 1 hasn't waited for the others"
    wait_for("pod 1", lambda: server(1).is_ready)
    await_members(4, 2, 3)


def scale_up_and_down():
    step("Kubernetes: from three servers to five")
    before = [server(number) for number in range(3)]
    upgrade("replicas=5")
    await_rollout(5)
    ids = members(server(4).container, 5)
    assert sorted(ids.values()) == [2, 3, 4, 5, 6], ids
    step("Kubernetes: back to three")
    for name in "pontoon-4", "pontoon-3":
        server(0).container.output("pontoon", "remove", ids[name], "--timeout", "2m")
    kubectl("wait", "--for=condition=Ready=false", "--timeout=4m", "pod/pontoon-3", "pod/pontoon-4")
    upgrade("replicas=3")
    await_members(4, 2, 3)
    kubectl("delete", "pvc", "data-pontoon-3", "data-pontoon-4", "--wait=false")
    assert before == [server(number) for number in range(3)], "scaling has restarted a server"


def back_up():
    step("Kubernetes: the backup job")
    page = Path("docs/operations/kubernetes.md").read_text().splitlines()
    create, wait = [line.split()[1:] for line in page if line.startswith("kubectl ") and "backup-now" in line][:2]
    kubectl(*create)
    await_job("backup-now")
    assert wait[0] == "wait", "a job has no log until its pod runs"
    kubectl(*wait)
    assert api.get("jobs/backup-now", "apis/batch/v1")["spec"]["activeDeadlineSeconds"] < 24 * 3600
    (backup,) = (WORK / api.get("persistentvolumeclaims/pontoon-backup")["metadata"]["uid"]).glob("*.backup")
    return backup.name


def lose_volume_while_alone():
    step("Kubernetes: all machines die, and pod 0 comes back first, without its volume")
    others = [server(1), server(2)]
    kubelet.held = {pod.name for pod in others}
    for pod in others:
        pod.die()
    kubectl("delete", "pod", *kubelet.held, "--wait=false")
    (WORK / "pontoon-0.log").unlink()
    lose_volume(0)
    await_line(0, "waits for the others")
    assert server(0).probe("livenessProbe") and not server(0).probe("readinessProbe")
    kubelet.held = set()
    wait_for("the new member", lambda: server(0).is_ready)
    await_members(7, 2, 3)
    assert greeting() == "hello"
    wait_for("the proxy to find the servers", lambda: application.probe("startupProbe"))


def lose_volumes(*numbers):
    for number in numbers:
        server(number).die()
        (WORK / f"pontoon-{number}.log").unlink()
    for number in numbers:
        lose_volume(number)


def delete_servers():
    # Otherwise each pod would wait a minute for a healthy cluster.
    for number in range(3):
        server(number).die()
    kubectl("delete", "statefulset", "pontoon", "--cascade=foreground")


def run_example(name, backup=""):
    kubectl("apply", "--filename", "-", input=Path(f"{CHART}/examples/{name}.yaml").read_text().replace("NAME.backup", backup))
    await_job(f"pontoon-{name}")
    kubectl("delete", "job", f"pontoon-{name}")


def start_servers():
    upgrade("newCluster=false")
    await_rollout(3)
    members(server(0).container, 3)


def recover():
    step("Kubernetes: two of three volumes are lost, and the third one is recovered")
    survivor = server(2).container
    # A survivor may lack writes, but not those that it has answered itself.
    survivor.output("pontoon", "put", "greeting", "after the backup", "--timeout", "1m", "--servers", survivor.environment["PONTOON_SERVERS"].split(",")[2])
    lose_volumes(0, 1)
    await_line(0, "this member knows no leader")
    delete_servers()
    kubectl("delete", "pvc", "data-pontoon-0", "data-pontoon-1")
    run_example("recover")
    kubectl("delete", "pvc", "data-pontoon-2")
    start_servers()
    assert greeting() == "after the backup"


def restore(backup):
    step("Kubernetes: all volumes are lost, and no empty cluster begins")
    lose_volumes(0, 1, 2)
    for number in range(3):
        await_line(number, "restore a backup")
    step("Kubernetes: a restore")
    delete_servers()
    kubectl("delete", "pvc", "--selector", SERVERS)
    run_example("restore", backup)
    start_servers()
    assert greeting() == "hello"


step("Kubernetes: the control plane starts")
network = Network()
api = Api()
kubelet = Kubelet(api, network, Image(sys.argv[1]))
prepare()
install()
secret = api.get("secrets/pontoon")["data"]
(application,) = wait_for("the sidecar", lambda: [pod for pod in list(kubelet.pods.values()) if "example" in pod.name and pod.is_ready])
with Load(application.host, 6379, api.secret("pontoon", "password")):
    restart_one_by_one()
    replace_first_server()
    scale_up_and_down()
    backup = back_up()
assert api.get("secrets/pontoon")["data"] == secret, "an upgrade has changed the secrets"
lose_volume_while_alone()
if not IS_SHORT:
    recover()
    restore(backup)
step("Kubernetes: passed")
