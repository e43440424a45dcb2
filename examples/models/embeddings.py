"""Embeds texts with a model that each process loads once, and that gets its texts in lists.

raftq worker examples.models.embeddings
python -c "from examples.models.embeddings import embed_all; print(embed_all(['a cat', 'a dog']))"
"""

from collections.abc import Callable, Iterator

from raftq import BulkResult, Worker

MODEL = "Xenova/all-MiniLM-L6-v2"
Vector = list[float]

worker = Worker(processes=1)


@worker.lifespan(process=True)
def model() -> Iterator[Callable[[list[str]], list[Vector]]]:
    # Imported here, so that programs that only enqueue need none of these libraries.
    import numpy as np
    from huggingface_hub import hf_hub_download
    from onnxruntime import InferenceSession
    from tokenizers import Padding, Tokenizer, Truncation

    session = InferenceSession(hf_hub_download(MODEL, "onnx/model.onnx"))
    tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json")).compile()

    def encode(texts: list[str]) -> list[Vector]:
        tokens = tokenizer.encode_batch(texts, padding=Padding(), truncation=Truncation(256))
        ids = np.array([each.ids for each in tokens])
        mask = np.array([each.attention_mask for each in tokens])
        [states] = session.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)})
        sums = (states * mask[:, :, None]).sum(axis=1)
        return [(vector / np.linalg.norm(vector)).tolist() for vector in sums]

    yield encode


@worker.bulk_handler("texts", size=64, process=True, result_seconds=600, retries=3, dead_letter_queue="texts.dead")
def embed(texts: list[str]) -> BulkResult[Vector]:
    result = BulkResult[Vector]()
    for text, vector in zip(texts, model.value(texts), strict=True):
        result.succeed(text, vector)
    return result


def embed_all(texts: list[str]) -> list[Vector]:
    jobs = embed.enqueue_many(texts, atomic=False)
    return embed.results([job.id for job in jobs], wait_seconds=600)
