"""The Kubernetes control plane: etcd, the API server and the controllers."""

import json
import os
import secrets

from machine import ADDRESS, WORK, run, spawn, succeeds, wait_for

CHART = "packaging/helm"
KUBECONFIG = WORK / "kubeconfig"


def kubectl(*words, **options):
    return run("kubectl", *words, **options)


def get(*words):
    return json.loads(kubectl("get", *words, "--output", "json"))


def create(*objects):
    kubectl("create", "--filename", "-", input="\n".join(map(json.dumps, objects)))


def start():
    """Starts the control plane, and points `kubectl` and `helm` at it."""
    token = secrets.token_hex()
    (WORK / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", WORK / "accounts.key")
    config = {
        "clusters": [{"name": "test", "cluster": {"server": f"https://{ADDRESS}:6443", "insecure-skip-tls-verify": True}}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    KUBECONFIG.write_text(json.dumps(config))
    os.environ["KUBECONFIG"] = str(KUBECONFIG)
    spawn("etcd", ["etcd", "--data-dir", WORK / "etcd"])

    flags = ["--etcd-servers=http://127.0.0.1:2379", f"--cert-dir={WORK}/certificates", f"--token-auth-file={WORK}/tokens"]
    flags += [f"--service-account-{name}-file={WORK}/accounts.key" for name in ("key", "signing-key")]
    flags += ["--service-account-issuer=test", "--authorization-mode=RBAC", "--kubelet-preferred-address-types=InternalIP"]
    spawn("kube-apiserver", ["kube-apiserver", *flags, f"--advertise-address={ADDRESS}", "--service-cluster-ip-range=10.1.0.0/24"])
    wait_for("the API server", lambda: succeeds("kubectl", "get", "--raw", "/readyz"))
    flags = [f"--kubeconfig={KUBECONFIG}", f"--root-ca-file={WORK}/certificates/apiserver.crt", "--leader-elect=false", "--secure-port=0"]
    spawn("kube-controller-manager", ["kube-controller-manager", *flags, f"--flex-volume-plugin-dir={WORK}/plugins"])
    wait_for("the controllers", lambda: succeeds("kubectl", "get", "serviceaccount/default"))

    # Enforce the strictest Pod Security Standard.
    kubectl("label", "namespace", "default", *(f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")))
    define_service_monitors()


def define_service_monitors():
    """Stands in for the Prometheus Operator's custom resource definition, and accepts any fields."""
    name = "servicemonitors.monitoring.coreos.com"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {"group": "monitoring.coreos.com", "scope": "Namespaced", "names": {"plural": "servicemonitors", "kind": "ServiceMonitor"}}
    spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    create({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": name}, "spec": spec})
    wait_for("the definition", lambda: succeeds("kubectl", "get", "servicemonitors"))
