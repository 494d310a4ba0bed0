"""A chat with rooms. Its workers form a cluster, so all browsers in a room get its messages and see who is online.

$ pip install fastapi uvicorn
$ uvicorn examples.chat.app:app --workers 4
"""

from pathlib import Path
from typing import Annotated

from fastapi import Depends, FastAPI, Header, Query, Request
from fastapi import Path as PathParameter
from fastapi.responses import FileResponse, StreamingResponse
from pydantic import BaseModel, Field

from clusterkit import Topic, web

app = FastAPI(title="Chat", lifespan=web.lifespan("chat"))


class Message(BaseModel):
    name: str = Field(min_length=1, max_length=40)
    text: str = Field(min_length=1, max_length=2_000)


async def topic_of(request: Request, room: Annotated[str, PathParameter(pattern=r"^[\w-]{1,40}$")]) -> Topic:
    topic: Topic = request.state.node.topic(f"room:{room}", history=100)
    return topic


Room = Annotated[Topic, Depends(topic_of)]


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@app.post("/rooms/{room}/messages", status_code=204)
async def write(room: Room, message: Message) -> None:
    await room.publish(message.model_dump())


@app.get("/rooms/{room}/messages")
async def read(
    room: Room,
    name: Annotated[str, Query(min_length=1, max_length=40)],
    last_event_id: Annotated[str | None, Header()] = None,
    online: bool = False,  # also send who is here, and who joins and leaves
) -> StreamingResponse:
    events = web.event_stream(room.subscribe(name=name), last_event_id, presence=room.presence() if online else None)
    return StreamingResponse(events, headers=web.SSE_HEADERS)


@app.get("/rooms/{room}/people")
async def people(room: Room) -> list[dict[str, str | None]]:
    return [{"name": subscriber.name, "worker": subscriber.node} for subscriber in room.subscribers()]
