"""A Kubernetes node: containerd, the kubelet, the scheduler, kube-proxy, CoreDNS and local volumes."""

import json
import re
import shutil
from pathlib import Path

import engine
from control_plane import CHART, KUBECONFIG, create, get, kubectl
from machine import ADDRESS, TOOLS, WORK, run, spawn, succeeds, wait_for

VOLUMES = 40
SANDBOX = "localhost/sandbox:1"

# The node's cgroup may have no controllers, so pods get no limits.
CONTAINERD = f"""
version = 2
root = "{WORK}/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{SANDBOX}"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni = {{ bin_dir = "{TOOLS}/docker/usr/lib/cni", conf_dir = "{WORK}/cni" }}
"""
# Pod addresses are never reused.
ADDRESSES = {"type": "host-local", "subnet": "10.0.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}
CNI = {"cniVersion": "0.4.0", "name": "pods", "type": "bridge", "bridge": "switch", "isGateway": True, "ipam": ADDRESSES}
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "failSwapOn": False,
    "oomScoreAdj": 0,
    "resolvConf": "",
    "clusterDNS": [ADDRESS],
    "clusterDomain": "cluster.local",
    "volumePluginDir": f"{WORK}/plugins",
}
# The TTLs are kubeadm's defaults.
COREFILE = f"""
.:53 {{
    bind {ADDRESS}
    errors
    kubernetes cluster.local {{
        kubeconfig {KUBECONFIG} test
        ttl 30
    }}
    cache 30
}}
"""
# The kubelet insists on these kernel settings. It gets plain files instead, so the host keeps its own.
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}


def start(binary):
    """Starts the node. The control plane must be running."""
    images = build_images(binary)
    (WORK / "cni").mkdir()
    write("cni/pods.conf", json.dumps(CNI))
    spawn("containerd", ["containerd", "--config", write("containerd.toml", CONTAINERD)])
    wait_for("containerd", lambda: succeeds("ctr", "version"))
    run("ctr", "--namespace", "k8s.io", "images", "import", images)
    images.unlink()

    for name, value in KERNEL_SETTINGS.items():
        run("mount", "--bind", write(Path(name).name, f"{value}\n"), f"/proc/sys/{name}")
    client = ["--kubeconfig", KUBECONFIG, "--hostname-override", "node"]
    spawn("kubelet", ["kubelet", *client, "--config", write("kubelet.json", json.dumps(KUBELET)), "--node-ip", ADDRESS, "--root-dir", WORK / "kubelet"])
    spawn("kube-proxy", ["kube-proxy", *client, "--conntrack-max-per-core=0", "--oom-score-adj=0"])
    spawn("kube-scheduler", ["kube-scheduler", "--kubeconfig", KUBECONFIG, "--leader-elect=false", "--secure-port=0"])
    spawn("coredns", ["coredns", "-conf", write("Corefile", COREFILE)])
    create_volumes()
    wait_for("the node", lambda: succeeds("kubectl", "wait", "--for=condition=Ready", "node/node"))


def write(name, text):
    (WORK / name).write_text(text)
    return WORK / name


def build_images(binary):
    """Returns a file with Pontoon's image, and with stand-ins for the others that the chart names."""
    docker = engine.start(binary)
    values = Path(f"{CHART}/values.yaml").read_text()
    (version,) = re.findall(r"^appVersion: (.*)", Path(f"{CHART}/Chart.yaml").read_text(), re.MULTILINE)
    (kubectl_image,) = re.findall(r"^kubectlImage: (.*)", values, re.MULTILINE)
    (redis_image,) = re.findall(r"image: (redis:.*)", values)
    pontoon_image = f"localhost/pontoon:{version}"
    run("docker", "build", "--tag", pontoon_image, "--file", "Containerfile", ".")
    engine.derive(kubectl_image, ["COPY kubectl /usr/local/bin/"], shutil.which("kubectl"))
    engine.derive(redis_image, [])
    engine.derive(SANDBOX, ['ENTRYPOINT ["sleep", "infinity"]'])
    run("docker", "save", "--output", WORK / "images.tar", pontoon_image, kubectl_image, redis_image, SANDBOX)
    docker.terminate()
    docker.wait()
    run("iptables", "--policy", "FORWARD", "ACCEPT")
    return WORK / "images.tar"


def create_volumes():
    """Creates the default storage class, and its volumes. None is used twice."""
    metadata = {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
    storage_class = {"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}
    objects = [{"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": metadata, **storage_class}]
    on_this_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["node"]}]}
    for number in range(VOLUMES):
        directory = WORK / f"volume-{number}"
        (directory / "lost+found").mkdir(0o700, parents=True)
        spec = {"capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "local"}
        spec |= {"local": {"path": str(directory)}, "nodeAffinity": {"required": {"nodeSelectorTerms": [on_this_node]}}}
        objects.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": directory.name}, "spec": spec})
    create(*objects)


def process_of(pod):
    """Returns the id of a process in the pod's network."""
    container = get(f"pod/{pod}")["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
    return int(Path(f"/run/containerd/io.containerd.runtime.v2.task/k8s.io/{container}/init.pid").read_text())


def unplug(pod):
    """Drops all further packets to this pod, as if its machine had died."""
    run("nsenter", "--net", "--target", process_of(pod), "ip", "link", "set", "eth0", "down")


def save_logs():
    for directory in Path("/var/log/pods").glob("*/*"):
        pod = directory.parent.name.split("_")[1]
        write(f"pod-{pod}-{directory.name}.log", "".join(log.read_text() for log in sorted(directory.glob("*.log"))))
    write("pods.log", kubectl("get", "pods", "--output", "wide"))
    write("warnings.log", kubectl("events", "--types", "Warning"))
