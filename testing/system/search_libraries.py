#!/usr/bin/env python3
"""Runs unmodified libraries that depend on search through the proxy, while each server is killed in turn.

They are LangGraph and redis-om (both in Python and in Node), redisvl, LiteLLM, AutoGen, LangChain, LlamaIndex and mem0.
Then kills the LangGraph example along with every server, and checks that it resumes. Also types the commands of docs/search.md.
"""

import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor

from cluster import PATIENT, ROOT, SERVERS, TOOLS, Cluster, Connection, argument_parser, eventually, install, run, run_client, wait_for

# The tool of each script. The Python libraries need three different versions of redisvl.
SCRIPTS = {
    "agents.py": "python-agents",
    "stores.py": "python-search",
    "llamaindex.py": "python-llamaindex",
    "node.js": "node-search",
}


def follow_manual(cluster):
    steps = re.findall(r"^> (.*\n)((?:[^>`].*\n)*)", (ROOT / "docs/search.md").read_text(), re.MULTILINE)
    assert steps, "the commands are found"
    for line, shown in steps:
        output = run("redis-cli", "--no-raw", "-p", cluster.port, input=line)
        # redis-cli appends the duration of a slow command.
        assert output.startswith(shown), f"{line}{output}"


def run_with_kills(cluster, script):
    # The libraries work for as long as this file exists.
    marker = cluster.directory / "working"
    with ThreadPoolExecutor(1) as background:
        client = background.submit(run_client, SCRIPTS[script], f"search/{script}", cluster.port, marker)
        try:
            wait_for("the libraries", lambda: marker.exists() or client.done(), 600)
            cluster.kill_each_in_turn()
        finally:
            marker.unlink(missing_ok=True)
        client.result()


def interrupt_example(cluster):
    url = f"redis://127.0.0.1:{cluster.port}?socket_timeout=60"
    command = [TOOLS / "python-agents/bin/python", "-u", ROOT / "examples/agent.py", url]
    servers = [int(cluster.info(server, "server")["process_id"]) for server in SERVERS]
    example = cluster.spawn("example", command)
    cluster.await_log("example", "step 3\n")
    for process in example.pid, *servers:
        os.kill(process, signal.SIGKILL)
    eventually(lambda: Connection(cluster.port).call("SET", "ready", "yes"))
    output = run("timeout", 600, *command)
    assert output.startswith("resuming") and "\nstep 2\n" not in output and output.endswith(": correct\n"), output
    print(f"the example: {output.splitlines()[0]}")


parser = argument_parser(__doc__, 17000)
parser.add_argument("--scripts", nargs="*", choices=SCRIPTS, default=SCRIPTS, help="only these scripts of clients/search")
options = parser.parse_args()
install("redis", *SCRIPTS.values())
with Cluster(options.pontoon, options.port, *PATIENT) as cluster:
    cluster.up()
    follow_manual(cluster)
    for script in options.scripts:
        run_with_kills(cluster, script)
    interrupt_example(cluster)
