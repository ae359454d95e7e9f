"""Deterministic embeddings that need no model: texts are close if they share words.

This module has the name of the package from which redisvl, AutoGen and mem0 load their models.
"""

import re
import zlib

import numpy

DIMENSIONS = 768


def embed(text):
    """Returns a list of `DIMENSIONS` floats whose Euclidean length is 1."""
    words = re.findall(r"\w+", text.lower()) or [""]
    vector = sum(numpy.random.RandomState(zlib.crc32(word.encode())).standard_normal(DIMENSIONS) for word in words)
    return (vector / numpy.linalg.norm(vector)).tolist()


class SentenceTransformer:
    def __init__(self, *_, **__):
        pass

    def encode(self, texts, **_):
        return numpy.array(embed(texts) if isinstance(texts, str) else [*map(embed, texts)], numpy.float32)

    def get_sentence_embedding_dimension(self):
        return DIMENSIONS
