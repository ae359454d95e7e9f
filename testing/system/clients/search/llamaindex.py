"""Workload for LlamaIndex. See workloads.py."""

from llama_index.core.schema import NodeRelationship, RelatedNodeInfo, TextNode
from llama_index.core.vector_stores import MetadataFilter, MetadataFilters, VectorStoreQuery
from llama_index.vector_stores.redis import RedisVectorStore
from redisvl.schema import IndexSchema
from sentence_transformers import DIMENSIONS, embed
from workloads import URL, expect, owner, run, same_owner, text


def node(number, source):
    relationships = {NodeRelationship.SOURCE: RelatedNodeInfo(node_id=source)}
    return TextNode(text=text(number), embedding=embed(text(number)), metadata={"owner": owner(number)}, relationships=relationships)


def llamaindex():
    types = {"id": "tag", "doc_id": "tag", "owner": "tag", "text": "text"}
    fields = [{"name": name, "type": kind} for name, kind in types.items()]
    fields.append({"name": "vector", "type": "vector", "attrs": {"dims": DIMENSIONS, "algorithm": "flat"}})
    store = RedisVectorStore(IndexSchema.from_dict({"index": {"name": "llama", "prefix": "llama"}, "fields": fields}), redis_url=URL)

    def add(number):
        store.add([node(number, "draft-copy"), node(number, "final-copy")])
        store.delete("draft-copy")

    def check(number, count):
        filters = MetadataFilters(filters=[MetadataFilter(key="owner", value=owner(number))])
        found = store.query(VectorStoreQuery(embed(text(number)), similarity_top_k=1000, filters=filters)).nodes
        expect((found[0].text, len(found)), (text(number), len(same_owner(number, count))))

    return add, check


run(llamaindex)
