"""Installs the Helm chart on a real kubelet, and performs the tasks of docs/operations/kubernetes.md.

Digests aren't compared, because the chart's example application never stops writing.
"""

import base64
import os
import re
import secrets
import signal
import subprocess
import sys
import urllib.request
from datetime import datetime
from pathlib import Path

import pytest

import control_plane
import machine
import node
from control_plane import CHART, get, kubectl
from machine import ADDRESS, TOOLS, WAIT_SECONDS_MAX, WORK, Load, attempt, keys, members, run, spawn, step, succeeds, wait_for

OPTIONS = "tls.existingSecret=tls,backup.enabled=true,serviceMonitor.enabled=true,example.enabled=true,env.PONTOON_SESSIONS_MAX=1000000"
SHARED_PROXY = "pontoon-proxy.default.svc.cluster.local"
ARCHIVE = "s3://backups/orders"
# All pods share one node.
SMALL = "antiAffinity=preferred,resources.requests.cpu=100m,resources.requests.memory=256Mi"
SERVERS = "app.kubernetes.io/instance=pontoon,app.kubernetes.io/component=server"
TWO_SHARDS = [f"{shard}-{number}" for shard in ("pontoon", "pontoon-s8192") for number in range(3)]
TIMEOUT = f"--timeout={WAIT_SECONDS_MAX}s"
# Both limits are far below the 30 s for which DNS caches a pod's old address.
RESTART_SECONDS_MAX = 5
# The members wait 4 s for the old server to respond before they admit its replacement and send a snapshot.
REPLACEMENT_SECONDS_MAX = 15


def upgrade(*values):
    run("helm", "upgrade", "pontoon", CHART, "--reuse-values", *(f"--set={value}" for value in values))


def pods(count=3):
    """Returns the names of the pods of shard 0."""
    return [f"pontoon-{number}" for number in range(count)]


def address(pod):
    return f"{pod}.pontoon-servers.default.svc.cluster.local:7001"


def cli(pod="pontoon-0"):
    """Returns the command prefix that runs `pontoon` in a server's pod."""
    return ["kubectl", "exec", pod, "--", "pontoon"]


def greeting():
    return run(*cli(), "get", "greeting", TIMEOUT).strip()


def fetch(pod, port, path):
    with urllib.request.urlopen(f"http://{get('pod', pod)['status']['podIP']}:{port}{path}", timeout=60) as response:
        return response.read().decode()


def await_condition(condition, *objects):
    wait_for(f"{condition} of {objects}", lambda: succeeds("kubectl", "wait", f"--for=condition={condition}", "--timeout=20s", *objects))


def await_line(pod, text):
    wait_for(f"{pod} to say {text!r}", lambda: text in attempt("kubectl", "logs", pod).stdout)


def await_name(pod):
    """Waits until DNS returns the pod's current address."""
    lookup = ["kubectl", "exec", "pontoon-0", "--", "getent", "ahostsv4", address(pod).partition(":")[0]]
    wait_for(f"the name of {pod}", lambda: get("pod", pod)["status"]["podIP"] in attempt(*lookup).stdout.split())


def await_servers(names):
    """Waits until exactly these pods are healthy voters. Returns their ids."""
    kubectl("rollout", "status", "statefulset", "--selector", SERVERS, TIMEOUT)
    await_condition("Ready", "pod", *names)
    found = members(cli(names[-1]), len(names))
    return [found[name] for name in names]


def starts(names):
    """Returns the start time of each pod's server, and checks that none has crashed."""
    containers = [get("pod", name)["status"]["containerStatuses"][0] for name in names]
    assert not any(container["restartCount"] for container in containers), containers
    return [datetime.fromisoformat(container["state"]["running"]["startedAt"]) for container in containers]


def assert_ready_within(seconds_max, pod):
    (ready,) = [one for one in get("pod", pod)["status"]["conditions"] if one["type"] == "Ready"]
    seconds = (datetime.fromisoformat(ready["lastTransitionTime"]) - starts([pod])[0]).total_seconds()
    step(f"  {pod} was ready {seconds:.0f} s after its start")
    # Kubernetes truncates both times to whole seconds.
    assert ready["status"] == "True" and seconds + 1 <= seconds_max, ready


def lose_volumes(*names):
    """Simulates the simultaneous loss of these pods' machines and volumes."""
    for name in names:
        node.unplug(name)
    kubectl("delete", "pvc", *(f"data-{name}" for name in names), "--wait=false")
    kubectl("delete", "pod", *names, "--force")


def application():
    """Returns the name of the example's pod, once there is only one, and it's ready."""
    selector = "--selector=app.kubernetes.io/component=example"
    kubectl("rollout", "status", "deployment/pontoon-example", TIMEOUT)
    (pod,) = wait_for("one application", lambda: len(found := get("pods", selector)["items"]) == 1 and found)
    return pod["metadata"]["name"]


def load(name):
    """Returns clients that write through the example's sidecar."""
    password = base64.b64decode(get("secret/pontoon")["data"]["password"]).decode()
    return Load(name, 6379, password, node.process_of(application()))


def restart_application():
    """Restarts the sidecar proxy, which would refuse a restored cluster because its id has changed."""
    kubectl("rollout", "restart", "deployment/pontoon-example")


def start_s3():
    """Starts MinIO outside of Kubernetes. The Secret `s3` and this process get its address and keys."""
    key, secret = "archiver", secrets.token_hex()
    variables = {"AWS_ENDPOINT": f"http://{ADDRESS}:9000", "AWS_REGION": "us-east-1", "AWS_ACCESS_KEY_ID": key, "AWS_SECRET_ACCESS_KEY": secret}
    os.environ.update(variables, MINIO_ROOT_USER=key, MINIO_ROOT_PASSWORD=secret, MINIO_BROWSER="off", MINIO_UPDATE="off")
    (WORK / "s3/backups").mkdir(parents=True)
    spawn("minio", [TOOLS / "minio/bin/minio", "server", WORK / "s3", "--address", f"{ADDRESS}:9000"])
    kubectl("create", "secret", "generic", "s3", *(f"--from-literal={name}={value}" for name, value in variables.items()))


def create_certificates():
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    run(*new, "-subj", "/CN=authority", "-keyout", "ca.key", "-out", "ca.crt", cwd=WORK)
    names = f"subjectAltName=DNS:*.pontoon-servers.default.svc.cluster.local,DNS:{SHARED_PROXY},DNS:pontoon.default.svc.cluster.local"
    extensions = ["-addext", names, "-addext", "basicConstraints=CA:FALSE"]
    run(*new, "-subj", "/CN=pontoon", *extensions, "-CA", "ca.crt", "-CAkey", "ca.key", "-keyout", "tls.key", "-out", "tls.crt", cwd=WORK)
    kubectl("create", "secret", "generic", "tls", *(f"--from-file={WORK / file}" for file in ("ca.crt", "tls.crt", "tls.key")))


def install():
    step("the first start, with TLS and all options, but a wrong image")
    create_certificates()
    start_s3()
    run("helm", "install", "pontoon", CHART, "--set", f"{OPTIONS},{SMALL},archive.url={ARCHIVE},archive.existingSecret=s3,image.tag=wrong")
    await_condition("PodScheduled", "pod", *pods())
    step("the rollout of the right image stops at the first pod, until the pods are deleted")
    upgrade("image.tag=")
    await_line("pontoon-2", "waiting for its peers")
    assert get("pod/pontoon-1")["status"]["phase"] == "Pending"
    kubectl("delete", "pod", "--selector", SERVERS)
    assert await_servers(pods()) == [1, 2, 3]
    await_condition("complete", "job", "--selector=app.kubernetes.io/component=founded")
    assert not get("secret/pontoon").get("immutable"), "nobody could change the password"
    run(*cli(), "put", "greeting", "hello", "--servers", "pontoon.default.svc.cluster.local:7001", TIMEOUT)
    wait_for("the example's writes", lambda: succeeds(*cli(), "get", "example:visits"))
    kubectl("wait", "--for=jsonpath={.status.disruptionsAllowed}=1", "poddisruptionbudget/pontoon", TIMEOUT)
    scrape()


def scrape():
    """Follows the ServiceMonitor to a server's metrics."""
    monitor = get("servicemonitor/pontoon")["spec"]
    selector = ",".join(f"{label}={value}" for label, value in monitor["selector"]["matchLabels"].items())
    (service,) = get("services", "--selector", selector)["items"]
    (endpoint,) = monitor["endpoints"]
    (port,) = [port["port"] for port in service["spec"]["ports"] if port["name"] == endpoint["port"]]
    assert "pontoon_has_leader 1" in fetch("pontoon-0", port, endpoint["path"])


def restart_one_by_one(names):
    step("a rolling restart")
    ids, before = await_servers(names), starts(names)
    kubectl("rollout", "restart", "statefulset", "--selector", SERVERS)
    assert await_servers(names) == ids
    assert min(starts(names)) > max(before)
    for name in names:
        assert_ready_within(RESTART_SECONDS_MAX, name)


def replace_first_server():
    step("the machine of pod 0, the leader, dies with its volume")
    run(*cli(), "transfer-leader", 1, TIMEOUT)
    lose_volumes("pontoon-0")
    await_condition("Ready", "pod/pontoon-0")
    assert_ready_within(REPLACEMENT_SECONDS_MAX, "pontoon-0")
    # The new member doesn't vote yet. Without the hook, this would leave no majority.
    step("pod 1 is deleted as soon as pod 0 is ready")
    kubectl("delete", "pod", "pontoon-1")
    assert await_servers(pods()) == [4, 2, 3]
    assert_ready_within(RESTART_SECONDS_MAX, "pontoon-1")
    assert not get("events", "--field-selector", "reason=FailedPreStopHook,involvedObject.name=pontoon-1")["items"]


def scale_up_and_down():
    step("from three servers to five")
    before = starts(pods())
    upgrade("replicas=5")
    ids = await_servers(pods(5))
    assert sorted(ids) == [2, 3, 4, 5, 6], ids
    step("back to three")
    for number in 4, 3:
        run(*cli(), "remove-server", ids[number], TIMEOUT)
    await_condition("Ready=false", "pod/pontoon-3", "pod/pontoon-4")
    upgrade("replicas=3")
    kubectl("delete", "pvc", "data-pontoon-3", "data-pontoon-4")
    assert await_servers(pods()) == [4, 2, 3]
    assert starts(pods()) == before, "scaling has restarted a server"


def back_up():
    """Returns the name of the new backup."""
    step("the backup job")
    page = Path("docs/operations/kubernetes.md").read_text().splitlines()
    for line in page:
        if line.startswith("kubectl ") and "backup-now" in line:
            run("sh", "-c", line)
    assert get("job/backup-now")["spec"]["activeDeadlineSeconds"] < 24 * 3600
    (backup,) = (WORK / get("pvc/pontoon-backup")["spec"]["volumeName"]).glob("*.backup")
    return backup.name


def lose_volume_while_alone():
    step("all machines die, and pod 0 comes back first, without its volume")
    node.unplug("pontoon-1")
    node.unplug("pontoon-2")
    lose_volumes("pontoon-0")
    await_line("pontoon-0", "waiting for its peers")
    assert fetch("pontoon-0", 9001, "/livez") and not succeeds(*cli(), "ready")
    kubectl("delete", "pod", "pontoon-1", "pontoon-2", "--force")
    assert await_servers(pods()) == [7, 2, 3]
    assert greeting() == "hello"
    proxy = ["kubectl", "exec", application(), "--container", "proxy", "--", "pontoon", "ready", "--proxy", "127.0.0.1:6379"]
    wait_for("the proxy to find the servers", lambda: succeeds(*proxy))


def run_example(name, changes=()):
    """Applies an example after making these (old, new) replacements, and waits for its job. Returns the job's output."""
    text = Path(f"{CHART}/examples/{name}.yaml").read_text()
    for old, new in changes:
        assert old in text, f"{name}.yaml lacks {old}"
        text = text.replace(old, new)
    (job,) = [one for one in kubectl("apply", "--output=name", "--filename", "-", input=text).split() if one.startswith("job")]
    await_condition("complete", job)
    output = kubectl("logs", job)
    kubectl("delete", job)
    return output


def delete_servers():
    kubectl("delete", "statefulset", "--selector", SERVERS, "--cascade=foreground")


def recover():
    step("two of three volumes are lost, and the third one is recovered")
    # A survivor may lack writes, but never one that it acknowledged itself.
    run(*cli(), "put", "greeting", "after the backup", "--servers", address("pontoon-2"), TIMEOUT)
    lose_volumes("pontoon-0", "pontoon-1")
    await_line("pontoon-0", "this member has no leader")
    runbook = Path("docs/operations/recover.md").read_text().split("## With Helm")[1]
    stop, rebuild = re.findall(r"```sh\n(.*?)```", runbook, re.DOTALL)
    run("sh", "-ec", stop)
    # A lost volume's claim may already be gone.
    kubectl("delete", "pvc", "data-pontoon-0")
    assert "written at" in run_example("recover", [("[recover, /data, --accept-loss]", "[inspect, /data]")])
    run("sh", "-ec", rebuild)
    await_servers(pods())
    run("sh", "-ec", re.search(r"`(kubectl exec .*?)`", runbook)[1])
    assert greeting() == "after the backup"


def lose_all(names):
    step("all volumes are lost, and no empty cluster is bootstrapped")
    lose_volumes(*names)
    for pod in pods():
        await_line(pod, "restore a backup")
    delete_servers()
    kubectl("delete", "pvc", "--selector", SERVERS)


def restore_backup(backup):
    step("the backup is restored")
    run_example("restore", [("NAME.backup", backup)])
    upgrade()
    await_servers(pods())
    assert greeting() == "hello"


def split():
    step("from one shard to two")
    before = starts(pods())
    upgrade("shards={8192},pins={1:8192},acceptReordering=true")
    await_condition("complete", "job", "--selector=app.kubernetes.io/component=split")
    await_servers(TWO_SHARDS)
    assert starts(pods()) == before, "the split has restarted a server"
    step("a pod of the new shard loses its volume")
    lose_volumes("pontoon-s8192-0")
    await_servers(TWO_SHARDS)
    assert_ready_within(REPLACEMENT_SECONDS_MAX, "pontoon-s8192-0")


def lists(name):
    """Returns what the load with this name has written, as the application reads it."""
    redis_cli = ["exec", application(), "--container", "application", "--", "redis-cli", "-e"]
    return [kubectl(*redis_cli, "LRANGE", key, 0, -1).split() for key in keys(name)]


def await_archive():
    """Waits until the archive has all writes so far. Returns the cluster's id."""
    (cluster_id,) = set(re.findall(r"cluster id (\w+)", attempt(*cli(), "status").stdout))
    # Keep writing, because the archived log starts only at the first base backup.
    write = lambda: [run(*cli(), "put", key, "write", TIMEOUT) for key in keys("last")]
    history = ["pontoon", "history", ARCHIVE, "--cluster-id", cluster_id, "--key", "last:*"]
    wait_for("the archive", lambda: write() and set(keys("last")) <= set(attempt(*history).stdout.split('"')))
    return cluster_id


def restore_archive(cluster_id):
    step("both shards are restored from the archive")
    flags = f"--cluster-id, '{cluster_id}', --data,"
    (new_id,) = re.findall(r"new id is (\w+)", run_example("restore-archive", [("--data,", f"--shard, '0', {flags}")]))
    run_example("restore-archive", [("--data,", f"--shard, '8192', --new-id, '{new_id}', {flags}"), ("data-pontoon-0", "data-pontoon-s8192-0")])
    upgrade()
    firsts = "pontoon-0", "pontoon-s8192-0"
    await_condition("Ready", "pod", *firsts)
    for pod in firsts:
        await_name(pod)
    run(*cli(), "meet", "--servers", ",".join(map(address, firsts)), TIMEOUT)
    await_servers(TWO_SHARDS)


def with_one_shard():
    secret = get("secret/pontoon")["data"]
    with load("one"):
        restart_one_by_one(pods())
        replace_first_server()
        scale_up_and_down()
        backup = back_up()
    assert get("secret/pontoon")["data"] == secret, "an upgrade has changed the secrets"
    lose_volume_while_alone()
    recover()
    lose_all(pods())
    restore_backup(backup)
    restart_application()


def with_two_shards():
    with load("two"):
        split()
        restart_one_by_one(TWO_SHARDS)
    written, cluster_id = lists("two"), await_archive()
    lose_all(TWO_SHARDS)
    restore_archive(cluster_id)
    restart_application()
    assert all(written) and lists("two") == written


def change_settings():
    step("the chart changes cluster settings")
    upgrade("settings.db2-bytes-max=1GiB,settings.db2-eviction=allkeys")
    await_condition("complete", "job", "--selector=app.kubernetes.io/component=config")
    assert "allkeys" in run(*cli(), "config", "db2-eviction", TIMEOUT)


@pytest.mark.nightly
@pytest.mark.containers
@pytest.mark.tools("deployment", "docker", "minio")
@machine.prepared(node.save_logs)
def test_kubernetes(pontoon):
    step("the control plane and the node start")
    control_plane.start()
    node.start(pontoon)
    install()
    with_one_shard()
    with_two_shards()
    change_settings()
    node.save_logs()
    machine.check_panics()


@pytest.mark.nightly
@pytest.mark.containers
@pytest.mark.tools("deployment", "docker")
@machine.prepared(node.save_logs)
def test_shared_proxy(pontoon):
    step("the chart starts with a shared proxy")
    control_plane.start()
    node.start(pontoon)
    create_certificates()
    run("helm", "install", "pontoon", CHART, "--set", f"{SMALL},tls.existingSecret=tls,proxy.enabled=true")
    await_servers(pods())
    kubectl("rollout", "status", "deployment/pontoon-proxy", TIMEOUT)
    service = kubectl("exec", "pontoon-0", "--", "getent", "ahostsv4", SHARED_PROXY).split()[0]
    password = base64.b64decode(get("secret/pontoon")["data"]["password"]).decode()
    command = [sys.executable, "-B", "testing/system/deployment/counter.py", SHARED_PROXY, service, WORK / "ca.crt"]
    counter = spawn("counter", command, env=os.environ | {"REDISCLI_AUTH": password}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert counter.stdout.readline() == "writing\n"

    step("the leader is killed")
    run(*cli(), "transfer-leader", 2, TIMEOUT)
    os.kill(node.process_of("pontoon-1"), signal.SIGKILL)
    run(*cli(), "wait", TIMEOUT)
    for workload in "deployment/pontoon-proxy", "statefulset/pontoon":
        step(f"a rolling restart of {workload}")
        kubectl("rollout", "restart", workload)
        kubectl("rollout", "status", workload, TIMEOUT)
    count, reconnects = map(int, counter.communicate(timeout=WAIT_SECONDS_MAX)[0].split())
    step(f"  {count} increments, {reconnects} reconnects")
    assert reconnects in (1, 2), "only the restarts of the two proxies may close the connection"
    assert int(run(*cli(), "get", "counter", TIMEOUT)) == count
    node.save_logs()
    machine.check_panics()
