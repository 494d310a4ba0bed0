"""How to test an actor by key together with its job. They are the chat recipe of docs/guides/web.md.

python -m pytest examples/test_my_chat.py
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from clusterkit import GenServer, Node, Topic, call, current_job, job
from clusterkit.testing import IsolatedJobs, isolated


async def generate(question: str) -> AsyncIterator[str]:  # replace this with your language model
    for word in f"You asked: {question}. Let me count: {' '.join(map(str, range(1, 41)))}.".split():
        await asyncio.sleep(0.2)
        yield word + " "


def updates(node: Node, chat: str) -> Topic:
    return node.topic(f"chat:{chat}", history=2_000)


class Conversation(GenServer):
    turns: list[dict[str, Any]]

    @call
    async def ask(self, question: str) -> None:
        self.turns.append({"number": len(self.turns), "question": question})
        self.enqueue_after_save(answer, self.key, len(self.turns) - 1)

    @call
    async def finish(self, number: int, text: str) -> dict[str, Any]:
        self.turns[number].setdefault("answer", text)  # if the job runs twice, the first answer stays
        return self.turns[number]

    @call
    async def read(self) -> list[dict[str, Any]]:
        return self.turns


@job(retries=5, timeout=300)
async def answer(chat: str, number: int) -> None:
    node = current_job().node
    conversation, topic = node.actors(Conversation)[chat], updates(node, chat)
    turn = (await conversation.read())[number]
    if "answer" not in turn:
        topic.publish_nowait(turn)
        pieces: list[str] = []
        async for piece in generate(turn["question"]):
            topic.publish_nowait({"number": number, "index": len(pieces), "piece": piece})
            pieces.append(piece)
        turn = await conversation.finish(number, "".join(pieces))
    await topic.publish(turn)


@pytest.fixture(autouse=True)
def _quick_model(monkeypatch: pytest.MonkeyPatch) -> None:
    async def model(_question: str) -> AsyncIterator[str]:
        yield "Because."

    monkeypatch.setattr(f"{__name__}.generate", model)


async def test_a_question_gets_its_answer(isolated_jobs: IsolatedJobs) -> None:
    async with isolated(Conversation(), key="ada") as chat:
        await chat.call(Conversation.ask, "Why?")
        assert [info.args for info in isolated_jobs.enqueued(answer)] == [["ada", 0]]
        await isolated_jobs.arun()  # the job calls this actor
        assert await chat.call(Conversation.read) == [{"number": 0, "question": "Why?", "answer": "Because."}]


async def test_a_listener_gets_the_pieces_of_an_eager_answer(eager_jobs: IsolatedJobs) -> None:
    async with Node("chat") as node, updates(node, "ada").subscribe() as messages:
        conversation, values = node.actors(Conversation)["ada"], messages.values()
        await conversation.ask("Why?")
        question, piece, turn = [await anext(values) for _ in range(3)]
        assert (question["question"], piece["piece"], turn["answer"]) == ("Why?", "Because.", "Because.")
        await eager_jobs.arun()  # returns when the job has ended
        assert await conversation.read() == [turn]
