"""Runs unmodified libraries that depend on search through the proxy, while each server is killed in turn.

They are LangGraph and redis-om (both in Python and in Node), redisvl, LiteLLM, AutoGen, LangChain, LlamaIndex and mem0.
Then kills the LangGraph example along with every server, and checks that it resumes. Also runs the commands of docs/search.md.
"""

import re

import pytest

from cluster import ROOT, SERVERS, TOOLS, Connection, eventually, run

# The tool that each script needs. The Python libraries need three different versions of redisvl.
SCRIPTS = {
    "agents.py": "python-agents",
    "stores.py": "python-search",
    "llamaindex.py": "python-llamaindex",
    "node.js": "node-search",
}


def follow_manual(cluster):
    steps = re.findall(r"^> (.*\n)((?:[^>`].*\n)*)", (ROOT / "docs/search.md").read_text(), re.MULTILINE)
    assert steps, "the page has no commands"
    for line, shown in steps:
        output = run("redis-cli", "--no-raw", "-p", cluster.port, input=line)
        # redis-cli appends the duration of a slow command.
        assert output.startswith(shown), f"{line}{output}"


def interrupt_example(cluster):
    url = f"redis://127.0.0.1:{cluster.port}?socket_timeout=60"
    command = [TOOLS / "python-agents/bin/python", "-u", ROOT / "examples/agent.py", url]
    example = cluster.spawn("example", command)
    cluster.await_log("example", "step 3\n")
    example.kill()
    cluster.kill(*SERVERS)
    eventually(lambda: Connection(cluster.port).call("SET", "ready", "yes"))
    output = run("timeout", 600, *command)
    assert output.startswith("resuming") and "\nstep 2\n" not in output and output.endswith(": correct\n"), output
    print(f"the example: {output.splitlines()[0]}")


@pytest.mark.nightly
@pytest.mark.tools("redis", *SCRIPTS.values())
def test_search_libraries(cluster):
    cluster.up()
    follow_manual(cluster)
    for script, tool in SCRIPTS.items():
        cluster.run_client_with_kills(tool, f"search/{script}")
    interrupt_example(cluster)
