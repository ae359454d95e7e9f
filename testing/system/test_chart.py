"""Lints the deployment files, and validates the Helm chart on a real API server without running any pods."""

import tomllib
from pathlib import Path

import pytest

import control_plane
import machine
from control_plane import CHART, get, kubectl
from machine import TOOLS, attempt, run, step, succeeds, wait_for

pytestmark = pytest.mark.tools("deployment")

OPTIONS = [
    "settings.db1-bytes-max=1GiB,settings.db1-eviction=allkeys,settings.sessions-max=1000000",
    "tls.existingSecret=tls,backup.enabled=true,serviceMonitor.enabled=true,example.enabled=true,env.PONTOON_SESSIONS_MAX=1000000",
    "proxy.enabled=true,proxy.tlsSecret=front,proxy.env.PONTOON_PROXY_SPLIT_COMMANDS=true,tls.clientSecret=client",
    "existingSecret=own,antiAffinity=preferred,storage.className=fast,backup.existingClaim=own,priorityClassName=high",
    "shards={4096,8192},pins={1:0,2:8192},acceptReordering=true,archive.url=s3://backups/orders,archive.existingSecret=s3,archive.serviceAccountName=own,archive.env.AWS_REGION=here,archive.spool.persistentVolumeClaim.claimName=spool",
]


def assert_refused(reason, *command, **options):
    done = attempt(*command, **options)
    assert done.returncode and reason in done.stderr, done


def assert_accepted(manifest):
    kubectl("apply", "--dry-run=server", "--warnings-as-errors", "--filename", "-", input=manifest)


def render_secret():
    return run("helm", "template", "rendered", CHART, "--show-only", "templates/secret.yaml")


def test_deployment_files():
    run(TOOLS / "deployment/bin/actionlint", *Path(".github/workflows").glob("*.yaml"))
    run(TOOLS / "deployment/bin/helm", "lint", "--strict", "--quiet", CHART)
    version = tomllib.loads(Path("Cargo.toml").read_text())["workspace"]["package"]["version"]
    assert f"appVersion: {version}" in Path(CHART, "Chart.yaml").read_text().splitlines()
    compiler = tomllib.loads(Path("rust-toolchain.toml").read_text())["toolchain"]["channel"]
    assert f"\nFROM rust:{compiler}-" in Path("Containerfile").read_text()


def test_shared_proxy_requires_certificates_if_servers_do():
    render = [TOOLS / "deployment/bin/helm", "template", "pontoon", CHART, "--set", "tls.existingSecret=tls"]
    assert "pontoon-proxy" not in run(*render)
    for secret in "", "client":
        text = run(*render, "--set", f"proxy.enabled=true,tls.clientSecret={secret}")
        assert ("PONTOON_TLS_CA_CERT_FILE" in text) == ("PONTOON_PROXY_LISTEN_CA_CERT_FILE" in text) == bool(secret)
    assert_refused("needs tls.clientSecret", *render, "--set", "proxy.enabled=true,env.PONTOON_TLS_CA_CERT_FILE=/secrets/ca.crt")


def test_every_pod_follows_a_rotated_authority():
    render = [TOOLS / "deployment/bin/helm", "template", "pontoon", CHART, "--set", ",".join(OPTIONS)]
    text = run(*render)
    pods = text.count("name: secrets\n")
    assert text.count("{ name: tls, items: [{ key: ca.crt, path: ca.crt }] }") == pods > 0
    assert text.count("{ name: client, items: [{ key: ca.crt, path: client-ca.crt }] }") == pods
    assert 'PONTOON_TLS_CA_CERT_FILE, value: "/secrets/client-ca.crt"' in text
    assert 'PONTOON_PROXY_LISTEN_CA_CERT_FILE, value: "/secrets/client-ca.crt"' in text
    text = run(*render, "--set", "tls.caBundle=authorities")
    assert text.count("name: authorities") == text.count("path: ca.crt") == text.count("path: client-ca.crt") == pods


def test_each_namespace_has_its_own_job():
    text = run(TOOLS / "deployment/bin/helm", "template", "pontoon", CHART, "--namespace", "staging", "--set", "serviceMonitor.enabled=true")
    assert '{ replacement: "staging/pontoon-servers", targetLabel: job }' in text


def test_the_old_archiver_stops_first_only_if_it_holds_the_spool():
    render = [TOOLS / "deployment/bin/helm", "template", "pontoon", CHART, "--set", "archive.url=s3://backups/orders"]
    for spool, is_shared in [
        ("{}", False),
        ('{"emptyDir": {}}', False),
        ('{"ephemeral": {"volumeClaimTemplate": {}}}', False),
        ('{"persistentVolumeClaim": {"claimName": "spool"}}', True),
    ]:
        text = run(*render, "--set-json", f"archive.spool={spool}", "--show-only", "templates/archive.yaml")
        assert ("maxSurge: 0, maxUnavailable: 1" in text) == is_shared, text


def test_expired_keys_are_recorded_only_after_the_limit_is_set():
    for value, last_step in ("yes", "db1-record-expired"), ("no", "db1-bytes-max"):
        settings = f"settings.db1-bytes-max=1GiB,settings.db1-record-expired={value}"
        job = run(TOOLS / "deployment/bin/helm", "template", "pontoon", CHART, "--set", settings, "--show-only", "templates/config.yaml")
        assert f" containers:\n        - name: {last_step}\n" in job


@pytest.mark.priority
@pytest.mark.containers
@machine.prepared()
def test_chart():
    step("the control plane starts")
    control_plane.start()

    step("the API server accepts the defaults, all options, and the examples")
    run("helm", "install", "pontoon", CHART, "--set", "replicas=4")
    assert_accepted(run("helm", "template", "other", CHART, "--set", ",".join(OPTIONS)))
    for example in sorted(Path(CHART, "examples").iterdir()):
        kubectl("create", "--dry-run=server", "--warnings-as-errors", "--namespace", "kube-public", "--filename", example)

    step("an upgrade keeps the bootstrap record, even with other settings for its job")
    kubectl("patch", "configmap/pontoon", "--patch", '{"data": {"no-new-cluster": "true"}}')
    run("helm", "upgrade", "pontoon", CHART, "--reuse-values", "--set", "kubectlImage=other")
    assert get("configmap/pontoon")["data"]["no-new-cluster"] == "true"
    kubectl("apply", "--filename", "-", input=run("helm", "template", "pontoon", CHART, "--show-only", "templates/configmap.yaml"))
    assert get("configmap/pontoon")["data"]["no-new-cluster"] == "true"

    step("fewer replicas than members, long names, and a second rendering of the secrets are refused")
    ready = '{"status": {"conditions": [{"type": "Ready", "status": "True"}]}}'
    wait_for("pod 3", lambda: succeeds("kubectl", "patch", "pod/pontoon-3", "--subresource", "status", "--patch", ready))
    assert_refused("is still a member", "helm", "upgrade", "pontoon", CHART, "--set", "replicas=3")
    assert_refused("db1-eviction", "helm", "template", "other", CHART, "--set", "settings.db1-eviction=allkeys-lru")
    assert_refused("more than 128 characters", "helm", "template", "r" * 30, CHART, "--namespace", "n" * 30)
    kubectl("apply", "--filename", "-", input=render_secret())
    assert_refused("immutable", "kubectl", "apply", "--filename", "-", input=render_secret())
