#!/usr/bin/env python3
"""Types the commands of the pages about TLS and users, and uses their results with today's clients."""

import re
import shutil
import subprocess

from cluster import PATIENT, ROOT, TOOLS, Cluster, argument_parser, install, run, run_client

# Only the address differs from the page.
TLS = (ROOT / "docs/operations/tls.md").read_text().replace("10.0.0.1", "127.0.0.1")
USERS = (ROOT / "docs/operations/users.md").read_text()


def make_certificates(folder):
    for command in re.findall(r"^openssl .*", TLS, re.MULTILINE):
        run("bash", "-ec", command, cwd=folder, stderr=subprocess.STDOUT)
    (folder / "client").mkdir()
    for file in folder.glob("authority.*"):
        shutil.copy(file, folder / "client")
    for command in re.findall(r"^openssl .*server\..*", TLS, re.MULTILINE):
        for_client = re.sub('subjectAltName=[^"]*', "extendedKeyUsage=clientAuth", command)
        run("bash", "-ec", for_client, cwd=folder / "client", stderr=subprocess.STDOUT)
    for certificate in "server.pem", "client/server.pem":
        run("openssl", "verify", "-x509_strict", "-CAfile", "authority.pem", certificate, cwd=folder)


options = argument_parser(__doc__, 17000).parse_args()
install("redis", "python-strict", "node-clients")
with Cluster(options.pontoon, options.port, *PATIENT) as cluster:
    make_certificates(cluster.folder)
    cluster.up("--tls-cert-file", cluster.folder / "server.pem", "--tls-key-file", cluster.folder / "server.key")
    port, authority = cluster.ports()[0], cluster.folder / "authority.pem"

    client = f"redis.Redis('127.0.0.1', {port}, ssl=True, ssl_ca_certs='{authority}')"
    run(TOOLS / "python-strict/bin/python", "-c", f"import redis; assert {client}.set('greeting', 'hello')")

    user = re.search(r"^> (ACL SETUSER shop .*)", USERS, re.MULTILINE)[1]
    password, prefix = re.search(r" >(\S+)", user)[1], re.search(r'`prefix: "([^"]+)', USERS)[1]
    assert run("redis-cli", "-h", "127.0.0.1", "-p", port, "--tls", "--cacert", authority, input=f"{user}\n") == "OK\n"
    run_client("node-clients", "bullmq_user.js", port, authority, "shop", password, prefix)
