"""Serves the live poll over HTTP. Run it with `uvicorn web:app`, in any number of processes."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated

import store
from coracle_kv import CoracleError
from fastapi import Body, Cookie, Depends, FastAPI, Header, HTTPException, Request, Response
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from fastapi.staticfiles import StaticFiles
from sse_starlette import EventSourceResponse
from store import Ballot, Poll, Text

# The receipts that a process issues at once. Further ones wait in the queue.
WORKERS = 4
# What a user is told about an invalid field.
RULES = {
    "name": "A name has 1 to 100 characters.",
    "question": "A question has 1 to 100 characters.",
    "options": "Give 2 to 10 options, of at most 100 characters each.",
    "idempotency-key": "Send the header Idempotency-Key, with a random text for each new poll.",
}


@contextlib.asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
    await store.set_up()
    async with asyncio.TaskGroup() as group:
        for _ in range(WORKERS):
            group.create_task(store.work())
        yield
        # Uvicorn gets here on SIGTERM. The group then waits for the receipts in progress.
        store.receipts.stop()


app = FastAPI(title="Live poll", lifespan=lifespan)


@app.exception_handler(CoracleError)
async def unavailable(_: Request, error: CoracleError) -> Response:
    """Reports a call that the client has given up. A write may still have been applied."""
    store.log.warning("a call failed: %s", error)
    body = {"detail": "Please try again in a moment.", "kind": error.kind}
    return JSONResponse(body, 503, {"Retry-After": "1"})


@app.exception_handler(RequestValidationError)
async def invalid(_: Request, error: RequestValidationError) -> Response:
    place = error.errors()[0]["loc"]
    rule = next((RULES[field] for field in place if field in RULES), "The request is not valid.")
    return JSONResponse({"detail": rule}, 422)


async def signed_in(poll_session: Annotated[str, Cookie()] = "") -> str:
    if poll_session and (user := await store.user_of(poll_session)):
        return user
    raise HTTPException(401, "Sign in first.")


User = Annotated[str, Depends(signed_in)]


async def within_limit(user: User) -> str:
    if wait := await store.count_try(user):
        raise HTTPException(429, f"Too many tries: wait {wait} s.", {"Retry-After": str(wait)})
    return user


LimitedUser = Annotated[str, Depends(within_limit)]


@app.post("/session", status_code=201)
async def sign_in(
    name: Annotated[Text, Body(embed=True)], request: Request, response: Response
) -> None:
    """Believes any name. A real service checks a password or asks an identity provider here."""
    token = await store.start_session(name)
    secure = request.url.scheme == "https"
    response.set_cookie("poll_session", token, store.SESSION_SECONDS, httponly=True, secure=secure)


@app.get("/session")
async def own_name(user: User) -> str:
    return user


@app.delete("/session")
async def sign_out(response: Response, poll_session: Annotated[str, Cookie()] = "") -> None:
    await store.end_session(poll_session)
    response.delete_cookie("poll_session")


@app.get("/polls")
async def list_polls() -> list[tuple[str, Poll]]:
    return await store.newest_polls()


@app.post("/polls", status_code=201)
async def create_poll(
    poll: Poll, user: LimitedUser, idempotency_key: Annotated[Text, Header()]
) -> str:
    return await store.create_poll(poll, user, idempotency_key)


@app.get("/polls/{poll_id}")
async def get_poll(poll_id: Text) -> Poll:
    if poll := await store.find_poll(poll_id):
        return poll
    raise HTTPException(404, "There is no such poll.")


@app.post("/polls/{poll_id}/vote", status_code=201)
async def vote(poll_id: Text, option: Annotated[int, Body(embed=True)], user: LimitedUser) -> None:
    poll = await get_poll(poll_id)
    if not 0 <= option < len(poll.options):
        raise HTTPException(422, "There is no such option.")
    if not await store.vote(Ballot(poll_id=poll_id, user=user, option=option)):
        raise HTTPException(409, "You have voted already.")


@app.get("/polls/{poll_id}/vote")
async def own_vote(poll_id: Text, user: User) -> dict[str, int | str | None]:
    option, receipt = await store.find_vote(poll_id, user)
    return {"option": option, "receipt": receipt}


@app.get("/polls/{poll_id}/results")
async def results(poll_id: Text) -> Response:
    """Streams server-sent events. If the stream breaks, the browser opens a new one."""
    await get_poll(poll_id)
    return EventSourceResponse(json.dumps(counts) async for counts in store.results(poll_id))


app.mount("/", StaticFiles(directory=Path(__file__).with_name("page"), html=True))
