"""A real control plane of Kubernetes, and a stand-in for its scheduler, nodes, volumes and DNS.

The controllers decide which pods exist, and the endpoints of the services. This module only runs the pods as their specs say.
"""

import base64
import json
import os
import re
import secrets
import ssl
import threading
import time
import urllib.request
from datetime import datetime, timezone

from containers import WORK, Container, Host, in_background, run, spawn, wait_for

SERVER = "https://127.0.0.1:6443"
CONTROLLERS = "statefulset,deployment,replicaset,job,endpointslice,disruption,garbagecollector,serviceaccount,pvc-protection"
# DNS gives out a pod's old address for this long.
DNS_CACHE_SECONDS = 1
POLL_SECONDS = 0.25
# Pods whose image has this tag stay pending.
MISSING_TAG = "missing"


class Api:
    """Starts the control plane. `kubectl` and `helm` reach it, too."""

    def __init__(self):
        self.token, self.tls = secrets.token_hex(), ssl._create_unverified_context()
        (WORK / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", WORK / "accounts.key")
        config = {
            "clusters": [{"name": "test", "cluster": {"server": SERVER, "insecure-skip-tls-verify": True}}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (WORK / "kubeconfig").write_text(json.dumps(config))
        os.environ.update(KUBECONFIG=str(WORK / "kubeconfig"), HOME=str(WORK))
        spawn("etcd", ["etcd", "--data-dir", WORK / "etcd"])
        flags = ["--etcd-servers=http://127.0.0.1:2379", f"--cert-dir={WORK}/certificates", f"--token-auth-file={WORK}/tokens"]
        flags += [f"--service-account-{name}-file={WORK}/accounts.key" for name in ("key", "signing-key")]
        flags += ["--service-account-issuer=test", "--advertise-address=10.0.0.1", "--service-cluster-ip-range=10.1.0.0/24"]
        spawn("kube-apiserver", ["kube-apiserver", *flags])
        wait_for("the API server", lambda: self.call("GET", "/readyz") and self.call("GET", "/api/v1/namespaces/default"))
        flags = [f"--kubeconfig={WORK}/kubeconfig", f"--controllers={CONTROLLERS}", "--leader-elect=false", "--secure-port=0"]
        spawn("kube-controller-manager", ["kube-controller-manager", *flags])
        wait_for("the controllers", lambda: self.get("serviceaccounts/default"))

    def call(self, method, path, body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        request = urllib.request.Request(SERVER + path, body and json.dumps(body).encode(), headers, method=method)
        with urllib.request.urlopen(request, timeout=60, context=self.tls) as response:
            return response.read()

    def get(self, path, group="api/v1"):
        return json.loads(self.call("GET", f"/{group}/namespaces/default/{path}"))

    def secret(self, name, key):
        return base64.b64decode(self.get(f"secrets/{name}")["data"][key]).decode()


class Kubelet:
    """Runs the containers that have Pontoon's image. Any end of one that Kubernetes hasn't asked for fails the test."""

    def __init__(self, api, network, image):
        self.api, self.network, self.image, self.pods = api, network, image, {}
        # Pods with these names stay pending.
        self.held = set()
        api.call("POST", "/api/v1/nodes", {"metadata": {"name": "node"}})
        in_background(self.watch_pods)
        in_background(self.serve_names)

    def watch_pods(self):
        while True:
            for found in self.api.get("pods")["items"]:
                name, uid = found["metadata"]["name"], found["metadata"]["uid"]
                pod = self.pods.get(name)
                if pod and pod.uid == uid:
                    if "deletionTimestamp" in found["metadata"]:
                        pod.is_deleted.set()
                elif self.can_start(found) and self.has_volumes(found):
                    self.pods[name] = Pod(self, found)
                    in_background(self.pods[name].run)
            time.sleep(POLL_SECONDS)

    def can_start(self, pod):
        containers = pod["spec"].get("initContainers", []) + pod["spec"]["containers"]
        has_images = not any(container["image"].endswith(f":{MISSING_TAG}") for container in containers)
        return has_images and pod["metadata"]["name"] not in self.held and "deletionTimestamp" not in pod["metadata"]

    def has_volumes(self, pod):
        claims = [claim["metadata"] for claim in self.api.get("persistentvolumeclaims")["items"]]
        usable = {claim["name"] for claim in claims if "deletionTimestamp" not in claim}
        wanted = [volume.get("persistentVolumeClaim") for volume in pod["spec"]["volumes"]]
        return all(claim["claimName"] in usable for claim in wanted if claim)

    def serve_names(self):
        while True:
            addresses = {}
            for found in self.api.get("endpointslices", "apis/discovery.k8s.io/v1")["items"]:
                service = found["metadata"]["labels"]["kubernetes.io/service-name"]
                for endpoint in found["endpoints"] or []:
                    if "hostname" in endpoint and endpoint["conditions"]["ready"]:
                        addresses[f"{endpoint['hostname']}.{service}.default.svc.cluster.local"] = endpoint["addresses"][0]
            time.sleep(DNS_CACHE_SECONDS)
            self.network.publish(addresses)


class Pod:
    def __init__(self, kubelet, found):
        self.kubelet, self.api, self.metadata, self.spec = kubelet, kubelet.api, found["metadata"], found["spec"]
        self.name, self.uid = self.metadata["name"], self.metadata["uid"]
        self.path = f"/api/v1/namespaces/default/pods/{self.name}"
        (self.definition,) = [one for one in self.spec.get("initContainers", []) + self.spec["containers"] if "pontoon" in one["image"]]
        self.is_deleted, self.container = threading.Event(), None
        self.is_ready = self.is_dead = self.has_passed_hook = False

    def run(self):
        self.api.call("POST", f"{self.path}/binding", {"metadata": {"name": self.name}, "target": {"name": "node"}})
        self.host = Host(self.kubelet.network)
        volumes = {volume["name"]: volume for volume in self.spec["volumes"]}
        mounts = self.definition["volumeMounts"]
        mounts = {mount["mountPath"]: (self.volume(volumes[mount["name"]]), mount.get("readOnly")) for mount in mounts}
        security = self.spec["securityContext"]
        user = "runAsUser" in security and "{runAsUser}:{runAsGroup}".format(**security)
        container = Container(self.name, self.kubelet.image, self.host, self.environment(), mounts, user)
        container.start(self.definition.get("args"))
        self.container = container
        self.report("Running")
        if self.spec["restartPolicy"] == "Never":
            assert container.process.wait() == 0, f"{self.name} has failed"
            return self.report("Succeeded")
        self.serve()
        self.host.unplug()
        self.api.call("DELETE", self.path, {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}})

    def serve(self):
        has_started = False
        while not self.is_deleted.wait(2 * POLL_SECONDS):
            assert self.container.process.poll() is None or self.is_dead, f"{self.name} has ended"
            has_started = has_started or self.probe("startupProbe") and self.probe("livenessProbe")
            if self.is_ready != (has_started and self.probe("readinessProbe")):
                self.is_ready = not self.is_ready
                self.report("Running")
        if not self.is_dead:
            deadline = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
            if hook := self.definition.get("lifecycle"):
                self.has_passed_hook = self.container.execute(hook["preStop"]["exec"]["command"])
            self.container.stop(deadline - time.monotonic())

    def die(self):
        """The pod's machine falls silent."""
        self.is_dead = True
        self.host.unplug()
        self.container.process.kill()

    def probe(self, kind):
        probe = self.definition.get(kind)
        if not probe or "exec" in probe:
            return not probe or self.container.execute(probe["exec"]["command"])
        try:
            return bool(self.fetch(probe["httpGet"]["port"], probe["httpGet"]["path"], probe["timeoutSeconds"]))
        except OSError:
            return False

    def fetch(self, port_name, path, seconds):
        (port,) = [port["containerPort"] for port in self.definition["ports"] if port["name"] == port_name]
        with urllib.request.urlopen(f"http://{self.host.address}:{port}{path}", timeout=seconds) as response:
            return response.read().decode()

    def report(self, phase):
        now = datetime.now(timezone.utc).isoformat(timespec="seconds")
        ready = {"type": "Ready", "status": str(self.is_ready), "lastTransitionTime": now}
        status = {"phase": phase, "podIP": self.host.address, "podIPs": [{"ip": self.host.address}], "conditions": [ready]}
        self.api.call("PATCH", f"{self.path}/status", {"status": status})

    def environment(self):
        values = {}
        for variable in self.definition.get("env", []):
            match variable.get("valueFrom"):
                case None:
                    value = re.sub(r"\$\((\w+)\)", lambda name: values.get(name[1], name[0]), variable["value"])
                case {"fieldRef": {"fieldPath": "metadata.name"}}:
                    value = self.name
                case {"configMapKeyRef": {"name": name, "key": key}}:
                    value = self.api.get(f"configmaps/{name}")["data"][key]
                case other:
                    raise NotImplementedError(other)
            values[variable["name"]] = value
        return values

    def volume(self, volume):
        """Returns the volume's folder. As on a real node, it belongs to root and to the pod's `fsGroup`."""
        group = self.spec["securityContext"]["fsGroup"]
        if claim := volume.get("persistentVolumeClaim"):
            folder = WORK / self.api.get(f"persistentvolumeclaims/{claim['claimName']}")["metadata"]["uid"]
            for path in folder, folder / "lost+found":
                path.mkdir(exist_ok=True)
                os.chown(path, 0, group)
                path.chmod(0o2770)
            return folder
        folder = WORK / f"{self.uid}-{volume['name']}"
        folder.mkdir()
        if "emptyDir" in volume:
            folder.chmod(0o777)
            return folder
        for source in volume["projected"]["sources"]:
            for item in source["secret"]["items"]:
                file = folder / item["path"]
                file.write_text(self.api.secret(source["secret"]["name"], item["key"]))
                os.chown(file, 0, group)
                file.chmod(volume["projected"]["defaultMode"])
        return folder
