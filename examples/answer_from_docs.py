"""Answers questions from this project's documentation with hybrid search, through a node failure.

Run `python examples/answer_from_docs.py`. It starts a three-node cluster and kills one node. It requires `pip install
'agi-hpc[keywords]' onnxruntime 'tokenizers<1' huggingface_hub`, and downloads a small public model (23 MB).
"""

import asyncio
import tempfile
from pathlib import Path

import numpy as np
import onnxruntime
from huggingface_hub import hf_hub_download
from tokenizers import Tokenizer

from agi.core.dht import DHTClient, NewItem
from agi.core.dht.local import LocalCluster

DOCS = Path(__file__).parents[1] / "docs"
MODEL = "Xenova/all-MiniLM-L6-v2"
QUESTIONS = [
    "What happens to a lock when its holder dies?",
    "Can several programs take jobs from one list without doing any twice?",
    "How do I encrypt the disk?",
    "What happens to a write when the power fails?",
]


class Embedder:
    """Computes text embeddings with 384 dimensions."""

    def __init__(self) -> None:
        self.session = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model_quantized.onnx"))
        self.tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
        self.tokenizer.enable_truncation(128)
        self.tokenizer.enable_padding()

    def __call__(self, texts: list[str]) -> np.ndarray:
        found = self.tokenizer.encode_batch(texts)
        ids, mask = (np.array([getattr(each, name) for each in found]) for name in ("ids", "attention_mask"))
        given = {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)}
        (hidden,) = self.session.run(None, given)
        return (hidden * mask[:, :, None]).sum(1) / mask.sum(1, keepdims=True)


def paragraphs() -> dict[str, tuple[str, str]]:
    """Returns the page and the text of each paragraph in the documentation."""
    found = {}
    for page in sorted(DOCS.glob("*.md")):
        for number, text in enumerate(page.read_text().split("\n\n")):
            if text[:1].isalpha() and len(text) > 100:
                found[f"{page.stem}:{number}"] = page.stem, " ".join(text.split())
    return found


async def main() -> None:
    embed, texts = Embedder(), paragraphs()
    with tempfile.TemporaryDirectory() as folder:
        async with LocalCluster(3, Path(folder)) as cluster, DHTClient.open(",".join(cluster.addresses)) as client:
            docs = await client.collection("docs:", dims=384, model=MODEL, language="english")
            for at in range(0, len(texts), 32):
                some = dict([*texts.items()][at : at + 32])
                vectors = embed([text for _, text in some.values()])
                items = zip(some.items(), vectors, strict=True)
                await docs.put_many(
                    {k: NewItem(v, text.encode(), {"page": page}, text) for (k, (page, text)), v in items}
                )
            print(f"{len(texts)} paragraphs are stored")
            for number, question in enumerate(QUESTIONS):
                if number == 1:
                    await cluster.kill(0)
                    print("(a node was killed, and the others keep serving)")
                best = (await docs.search(embed([question])[0], 1, text=question))[0]
                print(f"\n{question}\n  docs/{best.fields['page']}.md: {best.value.decode()[:160]} ...")


if __name__ == "__main__":
    asyncio.run(main())
