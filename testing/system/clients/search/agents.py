"""Workloads for LangGraph and mem0. See workloads.py."""

import operator
import os
from typing import Annotated, TypedDict

from langgraph.checkpoint.redis import RedisSaver
from langgraph.graph import START, StateGraph
from langgraph.store.redis import RedisStore
from redis import Redis
from sentence_transformers import DIMENSIONS, embed
from workloads import MARKER, OWNERS, URL, expect, owner, run, same_owner, text

os.environ |= {"MEM0_TELEMETRY": "False", "MEM0_DIR": str(MARKER.parent / "mem0")}
from mem0 import Memory  # It reads those variables during the import.


class State(TypedDict):
    number: int
    seen: Annotated[list[int], operator.add]


def langgraph_saver():
    saver = RedisSaver(URL, ttl={"default_ttl": 60})
    saver.setup()
    builder = StateGraph(State).add_node("note", lambda state: {"seen": [state["number"]]})
    graph = builder.add_edge(START, "note").compile(checkpointer=saver)
    thread = lambda number: {"configurable": {"thread_id": owner(number)}}

    def add(number):
        graph.invoke({"number": number}, thread(number))

    def check(number, count):
        numbers = same_owner(number, count)
        expect(graph.get_state(thread(number)).values["seen"], numbers)
        # Each invocation stores three checkpoints, and the steps count from -1.
        steps = [checkpoint.metadata["step"] for checkpoint in saver.list(thread(number))]
        expect(steps[::-1], list(range(-1, 3 * len(numbers) - 1)))

    return add, check


def langgraph_store():
    index = {"dims": DIMENSIONS, "embed": lambda texts: [*map(embed, texts)], "fields": ["text"]}
    store = RedisStore(Redis.from_url(URL), index=index)
    store.setup()
    namespace = lambda number: ("memories", f"user{number % OWNERS}")

    def add(number):
        store.put(namespace(number), f"key-{number}", {"text": "draft"})
        store.put(namespace(number), f"key-{number}", {"text": text(number)})

    def check(number, count):
        expect(store.get(namespace(number), f"key-{number}").value, {"text": text(number)})
        expect(store.search(namespace(number), query=text(number), limit=2)[0].key, f"key-{number}")
        expect(len(store.search(namespace(number), limit=1000)), len(same_owner(number, count)))
        expect(len(store.search(("memories",), limit=1000)), count)

    return add, check


def mem0():
    store = {"redis_url": URL, "collection_name": "memories", "embedding_model_dims": DIMENSIONS}
    # mem0 drops and creates its index at each start. With `infer=False`, it never calls the language model.
    memory = Memory.from_config(
        {
            "vector_store": {"provider": "redis", "config": store},
            "embedder": {"provider": "huggingface", "config": {}},
            "llm": {"provider": "openai", "config": {"api_key": "unused"}},
        }
    )

    def add(number):
        memory.add(text(number), user_id=owner(number), infer=False)

    def check(number, count):
        filters = {"user_id": owner(number)}
        listed = [found["memory"] for found in memory.get_all(filters=filters, top_k=1000)["results"]]
        expect(sorted(listed), sorted(map(text, same_owner(number, count))))
        expect(memory.search(text(number), filters=filters)["results"][0]["memory"], text(number))
        expect(memory.vector_store.keyword_search(text(number), filters=filters)[0].payload["data"], text(number))

    return add, check


run(langgraph_saver, langgraph_store, mem0)
