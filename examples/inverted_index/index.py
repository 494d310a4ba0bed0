"""An inverted index with three copies of each term. All processes need the same CLUSTERKIT_COOKIE_FILE.

Usage, after `python -m examples.inverted_index.index`:

    serve NAME@HOST:PORT [SEED ...]    run a member until Ctrl-C
    HOST:PORT add FILE ...             index UTF-8 text files
    HOST:PORT search WORD ...          list the files that have all these words
    HOST:PORT complete PREFIX          list the words that begin with a prefix
    HOST:PORT forget FILE              remove a file from the index
"""

import asyncio
import re
import sys
from pathlib import Path

from clusterkit import ClusterError, Node, Shard, Shards, call, connect

BATCH = 500  # concurrent calls


class Index(Shard[set[str]]):
    """The pages on which each term occurs."""

    def merge(self, key: str, a: set[str], b: set[str]) -> set[str]:  # noqa: ARG002
        return a | b

    @call
    async def add(self, term: str, page: str) -> None:
        self.rows.setdefault(term, set()).add(page)

    @call
    async def pages(self, term: str) -> set[str]:
        return self.rows.get(term, set())

    @call
    async def starting_with(self, prefix: str) -> list[str]:
        return [term for term in self.rows if term.startswith(prefix)]

    @call
    async def forget(self, page: str) -> None:
        for term, pages in self.rows.items():
            pages.discard(page)
            if not pages:
                del self.rows[term]


def terms_in(page: str) -> list[str]:
    """Return the distinct words of a file, without those that are too long for a key."""
    try:
        text = Path(page).read_text(encoding="utf-8")
    except UnicodeDecodeError:
        raise OSError(f"{page} is not a UTF-8 text file") from None
    return sorted(set(re.findall(r"\b\w{1,100}\b", text.lower())))


async def add(index: Shards[Index], pages: list[str]) -> None:
    for page in pages:
        terms = terms_in(page)
        for start in range(0, len(terms), BATCH):
            await asyncio.gather(*(index.proxy.add(term, page) for term in terms[start : start + BATCH]))


async def search(index: Shards[Index], words: list[str]) -> list[str]:
    found = await asyncio.gather(*(index.proxy.pages(word.lower()) for word in words))
    return sorted(set.intersection(*found))


async def complete(index: Shards[Index], prefix: str) -> list[str]:
    parts = await index.call_all(Index.starting_with, prefix.lower())
    return sorted(term for part in parts for term in part)


async def serve(address: str, *seeds: str) -> None:
    async with Node(address) as node:
        node.shards(Index, "index")
        await node.ring.join("index", seeds)
        print(node.id.name, "has joined", flush=True)
        await node.run_until_signal()


async def use(member: str, command: str, words: list[str]) -> None:
    async with connect(member) as client:
        index = client.shards(Index, "index")
        if command == "add":
            await add(index, words)
        elif command == "search":
            print(await search(index, words))
        elif command == "complete":
            print(await complete(index, words[0]))
        else:
            await index.call_all(Index.forget, words[0])


def main(arguments: list[str]) -> None:
    match arguments:
        case ["serve", address, *seeds]:
            asyncio.run(serve(address, *seeds))
        case [member, "add" | "search" as command, *words] if words:
            asyncio.run(use(member, command, words))
        case [member, "complete" | "forget" as command, word]:
            asyncio.run(use(member, command, [word]))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except (ClusterError, OSError) as error:
        sys.exit(f"error: {error}")
