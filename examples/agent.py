"""A LangGraph agent whose state survives `kill -9`: python3 agent.py [URL].

Needs `pip install langgraph langgraph-checkpoint-redis`. Kill the leader, and the agent continues.
Kill the agent, or the agent and every server, and its next run resumes from the last checkpoint.
"""

import operator
import sys
import time
from typing import Annotated, TypedDict

from langgraph.checkpoint.redis import RedisSaver
from langgraph.graph import END, START, StateGraph

STEPS = 20
# Defaults to the proxy that `pontoon up` starts.
URL = sys.argv[1] if len(sys.argv) > 1 else "redis://127.0.0.1:7000"
THREAD = "example"


class State(TypedDict):
    done: Annotated[list[int], operator.add]


def work(state):
    step = len(state["done"]) + 1
    print(f"step {step}")
    time.sleep(0.5)  # A real agent would call a model or a tool here.
    return {"done": [step]}


builder = StateGraph(State)
builder.add_node(work)
builder.add_edge(START, "work")
builder.add_conditional_edges("work", lambda state: "work" if len(state["done"]) < STEPS else END)

with RedisSaver.from_conn_string(URL) as saver:
    saver.setup()  # Creates the search indexes, unless they exist.
    agent = builder.compile(checkpointer=saver)
    config = {"configurable": {"thread_id": THREAD}}

    saved = agent.get_state(config).values.get("done")
    if saved:
        print(f"resuming after step {saved[-1]}")
    # An input of None resumes the thread. "sync" stores each checkpoint before the next step starts.
    done = agent.invoke(None if saved else {"done": []}, config, durability="sync")["done"]

    # Listing the history is a search query.
    history = {len(state.values["done"]) for state in agent.get_state_history(config)}
    print(f"{len(done)} steps, each with its checkpoint:", "correct" if history == set(range(STEPS + 1)) else "WRONG")
    saver.delete_thread(THREAD)
