#!/usr/bin/env python3
"""Types the commands of the tutorial, and those of the pages about TLS and users, whose results it uses with real clients."""

import re
import shlex

from cluster import PATIENT, ROOT, SERVERS, TOOLS, Cluster, argument_parser, install, run, run_client, wait_for

# Only the address differs from the page.
TLS = (ROOT / "docs/operations/tls.md").read_text().replace("10.0.0.4", "127.0.0.1")
USERS = (ROOT / "docs/operations/users.md").read_text()
TUTORIAL = (ROOT / "docs/tutorial.md").read_text()


def make_certificates(cluster):
    for arguments in re.findall(r"^ *pontoon (cert .*)", TLS, re.MULTILINE):
        run(cluster.binary, *arguments.split(), cwd=cluster.directory)
    for check in "sslserver -verify_hostname db4.example.com db4.pem", "sslclient app.pem":
        run("openssl", "verify", "-x509_strict", "-CAfile", "ca.pem", "-purpose", *check.split(), cwd=cluster.directory)


def follow_tutorial(cluster):
    """Types each command, and expects the page's output. Only ports, timeouts, the leader's pid and the entry differ."""
    own = {str(port): str(port - 7000 + cluster.port) for port in (7000, 7101, 8101)}
    servers = ",".join(map(cluster.address, SERVERS))
    terminal = {"cwd": cluster.directory, "env": cluster.environment | {"PONTOON_SERVERS": servers}}
    programs = {"pontoon": [cluster.binary], "redis-cli": ["redis-cli", "--no-raw"], "kill": ["bash", "-c", 'kill "$@"', "-"]}
    steps = re.findall(r"^\$ (.*)\n((?:[^$`].*\n)*)", TUTORIAL, re.MULTILINE)
    assert len(steps) > 10, "the commands are found"
    for number, (line, shown) in enumerate(steps):
        program, *words = shlex.split(re.sub(r"\d+", lambda digits: own.get(digits[0], digits[0]), line))
        command = programs[program] + words
        pattern = ".*".join(re.escape(part.strip()) for part in shown.split("..."))
        if words[0] in ("up", "history", "restore"):
            pattern = re.sub(r"\d\d+", r"\\d+", pattern)
        expected = re.compile(pattern, re.DOTALL)

        if words[0] == "up":
            if cluster.supervisor:
                cluster.supervisor.terminate()
                cluster.supervisor.wait()
            cluster.supervisor = cluster.spawn(number, [*command, "--port", cluster.port + 1, "--", *PATIENT], **terminal)
            match = wait_for(shown, lambda: expected.search(cluster.log(number)))
        elif words[0] in ("archive", "serve"):
            cluster.spawn(number, command, **terminal)
            match = wait_for(shown, lambda: expected.search(cluster.log(number)))
        elif words[0] == "history":
            match = wait_for(shown, lambda: expected.search(run(*command, **terminal)), errors=AssertionError)
        else:
            output = run(*command, *(["--timeout", "2m"] if words[0] == "wait" else []), **terminal)
            match = expected.fullmatch(output.strip())
            assert match, f"{line} prints {output!r}, and the page has {shown!r}"
        # A reader copies these numbers into later commands.
        own |= zip(*(re.findall(r"(?:kill -9|  entry) (\d+)", text) for text in (shown, match[0])))


options = argument_parser(__doc__, 17000).parse_args()
install("redis", "python-strict", "node-clients")
with Cluster(options.pontoon, options.port, *PATIENT) as cluster:
    make_certificates(cluster)
    cluster.up("--tls-cert-file", cluster.directory / "db4.pem", "--tls-key-file", cluster.directory / "db4.key")
    port, ca = cluster.ports()[0], cluster.directory / "ca.pem"

    client = f"redis.Redis('127.0.0.1', {port}, ssl=True, ssl_ca_certs='{ca}')"
    run(TOOLS / "python-strict/bin/python", "-c", f"import redis; assert {client}.set('greeting', 'hello')")

    user = re.search(r"^> (ACL SETUSER shop .*)", USERS, re.MULTILINE)[1]
    password, prefix = re.search(r" >(\S+)", user)[1], re.search(r'`prefix: "([^"]+)', USERS)[1]
    assert run("redis-cli", "-h", "127.0.0.1", "-p", port, "--tls", "--cacert", ca, input=f"{user}\n") == "OK\n"
    run_client("node-clients", "bullmq_user.js", port, ca, "shop", password, prefix)

with Cluster(options.pontoon, options.port) as cluster:
    follow_tutorial(cluster)
