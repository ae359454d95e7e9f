"""Workloads for redis-om, redisvl, LiteLLM, AutoGen and LangChain. See workloads.py."""

import asyncio
import os

from autogen_core.memory import MemoryContent, MemoryMimeType
from autogen_ext.memory.redis import RedisMemory, RedisMemoryConfig
from langchain_core.embeddings import DeterministicFakeEmbedding
from langchain_redis import RedisChatMessageHistory, RedisVectorStore
from redis_om import Field, JsonModel, Migrator, get_redis_connection
from redisvl.extensions.router import Route, SemanticRouter
from redisvl.index import SearchIndex
from redisvl.query import AggregateHybridQuery, CountQuery, TextQuery, VectorQuery
from redisvl.query.filter import Geo, GeoRadius, Num, Tag
from sentence_transformers import DIMENSIONS, embed
from workloads import OWNERS, URL, expect, owner, run, same_owner, text

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"
import litellm  # Without that variable, the import downloads a price list.
from litellm.caching.redis_semantic_cache import RedisSemanticCache


class Note(JsonModel, index=True):
    owner: str = Field(index=True)
    number: int = Field(index=True, sortable=True)
    text: str = Field(index=True, full_text_search=True)

    class Meta:
        database = get_redis_connection(url=URL)


def redis_om():
    Migrator().run()

    def add(number):
        Note(owner="nobody", number=number, text=text(number)).save().update(owner=owner(number))

    def check(number, count):
        numbers = same_owner(number, count)
        expect([note.number for note in Note.find(Note.owner == owner(number)).sort_by("-number").all()], numbers[::-1])
        expect(Note.find(Note.owner != owner(number)).count(), count - len(numbers))
        expect(Note.find(Note.owner.startswith("user"), Note.number >= number).count(), count - number)
        expect([note.number for note in Note.find(Note.text % f"walked topic{number}").all()], [number])

    return add, check


def redisvl_index():
    types = {"owner": "tag", "number": "numeric", "text": "text", "place": "geo"}
    fields = [{"name": name, "type": kind} for name, kind in types.items()]
    fields.append({"name": "vector", "type": "vector", "attrs": {"dims": DIMENSIONS, "algorithm": "hnsw"}})
    index = SearchIndex.from_dict({"index": {"name": "notes", "prefix": "note", "storage_type": "json"}, "fields": fields}, redis_url=URL)
    index.create()
    best = lambda query: int(index.query(query)[0]["number"])

    def add(number):
        place = f"{number % OWNERS},50"
        index.load([{"owner": owner(number), "number": number, "text": text(number), "place": place, "vector": embed(text(number))}])

    def check(number, count):
        vector = embed(text(number))
        expect(best(VectorQuery(vector, "vector", ["number"], Tag("owner") == owner(number))), number)
        expect(best(TextQuery(text(number), "text", return_fields=["number"], stopwords=None)), number)
        expect(best(AggregateHybridQuery(text(number), "text", vector, "vector", return_fields=["number"], stopwords=None)), number)
        expect(index.query(CountQuery(Num("number") >= number)), count - number)
        expect(index.query(CountQuery(Geo("place") == GeoRadius(number % OWNERS, 50, 10))), len(same_owner(number, count)))

    return add, check


def redisvl_router():
    routes = [Route(name=owner(number), references=[f"greeting{number}"], distance_threshold=0.2) for number in range(OWNERS)]
    router = SemanticRouter("router", routes, redis_url=URL)

    def add(number):
        expect(router(text(number)).name, None)
        router.add_route_references(owner(number), text(number))

    def check(number, _):
        expect(router(text(number)).name, owner(number))

    return add, check


class LocalModel(litellm.CustomLLM):
    def embedding(self, input, **_):
        texts = [input] if isinstance(input, str) else input
        return litellm.EmbeddingResponse(data=[{"embedding": embed(text), "index": index} for index, text in enumerate(texts)])


def litellm_cache():
    litellm.custom_provider_map = [{"provider": "local", "custom_handler": LocalModel()}]
    cache = RedisSemanticCache(redis_url=URL, similarity_threshold=0.75, embedding_model="local/words")
    messages = lambda prompt: [{"role": "user", "content": prompt}]

    def add(number):
        expect(cache.get_cache(owner(number), messages=messages(text(number))), None)
        cache.set_cache(owner(number), {"answer": number}, messages=messages(text(number)), ttl=3600)

    def check(number, _):
        expect(cache.get_cache(owner(number), messages=messages(f"{text(number)} please")), {"answer": number})

    return add, check


def autogen():
    memory = RedisMemory(RedisMemoryConfig(redis_url=URL, distance_threshold=0.2))
    # AutoGen has no option for resuming a session, so each start would get a random one.
    memory.message_history._session_tag = "session"
    memory.message_history._default_session_filter = Tag("session_tag") == "session"
    query = lambda prompt, **options: [found.content for found in asyncio.run(memory.query(prompt, **options)).results]

    def add(number):
        asyncio.run(memory.add(MemoryContent(content=text(number), mime_type=MemoryMimeType.TEXT)))

    def check(number, count):
        expect(query(text(number)), [text(number)])
        expect(query("", sequential=True, top_k=1000), [*map(text, range(count))])

    return add, check


def langchain():
    schema = [{"name": "owner", "type": "tag"}]
    store = RedisVectorStore(DeterministicFakeEmbedding(size=64), index_name="langchain", redis_url=URL, metadata_schema=schema)
    # This class can't parse the RESP3 reply of `FT.INFO`, whether it comes from Redis or from Pontoon.
    history = RedisChatMessageHistory("session-1", redis_url=f"{URL}&protocol=2")

    def add(number):
        store.add_texts([text(number)], [{"owner": owner(number)}])
        history.add_user_message(text(number))

    def check(number, count):
        found = store.similarity_search_with_score(text(number), k=1000, filter=Tag("owner") == owner(number))
        expect((found[0][0].page_content, len(found)), (text(number), len(same_owner(number, count))))
        expect([message.content for message in history.messages], [*map(text, range(count))])

    return add, check


run(redis_om, redisvl_index, redisvl_router, litellm_cache, autogen, langchain)
