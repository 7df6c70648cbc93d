"""An agent service for two tenants, with streamed tokens, tool calls, an approval and cancellation.

    pip install fastapi uvicorn
    python examples/agent_service/web.py    # then open http://127.0.0.1:8000

Kill it during a run and start it again: the page carries on. The server keeps no state, so any number can run.
PORT changes its port, and with NO_WORKER=1 it leaves the jobs to the workers of agent.py.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from socket import socket
from typing import Annotated
from uuid import UUID

import uvicorn
from agent import STORE, Agent
from fastapi import Body, Cookie, Depends, FastAPI, Header, HTTPException, Request, Response
from fastapi.responses import FileResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent

from agi.core.dht import DHTClient, EventsDropped, InvalidRequest, JobCancelled, JobFailed, JobHandle, NotFound

TENANTS = {"key-a": "tenant A", "key-b": "tenant B"}  # by API key. Replace this with your own login.


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, Agent]]:
    async with DHTClient.open(STORE, timeout=10) as client, asyncio.TaskGroup() as tasks:
        agent = Agent(client)
        await agent.runs.set_limits(running_per_group=4)  # for each tenant, across all workers
        worker = None if os.environ.get("NO_WORKER") else tasks.create_task(agent.work())
        yield {"agent": agent}
        if worker:
            worker.cancel()  # Its jobs return to their queues.


app = FastAPI(lifespan=lifespan)


@app.exception_handler(NotFound)
@app.exception_handler(InvalidRequest)
async def not_found(request: Request, error: Exception) -> Response:
    return Response(status_code=404)


async def authenticate(key: Annotated[str, Cookie()] = "") -> str:
    if key not in TENANTS:
        raise HTTPException(401)
    return TENANTS[key]


Tenant = Annotated[str, Depends(authenticate)]


async def find_run(request: Request, tenant: Tenant, name: UUID) -> JobHandle[str]:
    """A run's key begins with its tenant, so no tenant can reach another's run."""
    run = request.state.agent.runs.handle(key=f"{tenant}/{name}")
    await run.status()  # raises NotFound
    return run


Run = Annotated[JobHandle[str], Depends(find_run)]


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@app.put("/runs/{name}")
async def start(request: Request, tenant: Tenant, name: UUID, topic: Annotated[str, Body(max_length=200)]) -> None:
    """The page names the run, so a repeated request starts no second one. Groups share the workers fairly."""
    await request.state.agent.runs.submit(topic, key=f"{tenant}/{name}", group=tenant, if_changed="keep")


@app.get("/runs/{name}")
async def show(run: Run) -> dict[str, object]:
    status = await run.status()
    return {"state": status.state, "questions": [{"id": each.id, "text": each.name} for each in status.questions]}


@app.get("/runs/{name}/events", response_class=EventSourceResponse)
async def events(
    request: Request, run: Run, last_event_id: Annotated[int | None, Header()] = None
) -> AsyncIterator[ServerSentEvent]:
    """An event's id is its offset, so a browser that reconnects continues where it was."""
    try:
        async for event in request.state.agent.output(run.id).follow(last_event_id, until=run):
            yield ServerSentEvent(id=str(event.offset), data=event._asdict())
        outcome = await run.result()
    except JobCancelled:
        outcome = "cancelled"
    except JobFailed:
        outcome = "failed"
    except (EventsDropped, InvalidRequest, NotFound):
        outcome = "no longer available"
    yield ServerSentEvent(event="end", data=outcome)


@app.post("/runs/{name}/answers/{question_id}")
async def answer(run: Run, question_id: str, approved: Annotated[bool, Body()]) -> bool:
    return await run.answer(question_id, approved)


@app.post("/runs/{name}/cancel")
async def cancel(run: Run) -> bool:
    return await run.cancel(dependencies=True)  # with its tool calls


class Server(uvicorn.Server):
    async def shutdown(self, sockets: list[socket] | None = None) -> None:
        """Disconnects the pages first, because uvicorn would wait for their event streams to end."""
        for connection in self.server_state.connections:
            connection.transport.close()
        await super().shutdown(sockets)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        Server(uvicorn.Config(app, port=int(os.environ.get("PORT", "8000")), log_level="warning")).run()
