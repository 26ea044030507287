"""A FastAPI site for uvicorn, with a global client and sessions."""

import asyncio
import os

import uvloop
from coracle_kv import AsyncClient
from coracle_kv.starsessions import SessionStore
from fastapi import FastAPI, Request
from starsessions import SessionAutoloadMiddleware, SessionMiddleware

kv = AsyncClient(os.environ["SEEDS"])
app = FastAPI()
app.add_middleware(SessionAutoloadMiddleware)
app.add_middleware(SessionMiddleware, store=SessionStore(kv), lifetime=3600)
active = set()


@app.get("/visit")
async def visit(request: Request):
    assert isinstance(asyncio.get_running_loop(), uvloop.Loop)
    active.add(request)
    count = await kv.increment("count")
    counts = {"count": count, "active": len(active), "worker": os.getpid()}
    active.remove(request)
    visits = request.session["visits"] = request.session.get("visits", 0) + 1
    return {**counts, "visits": visits}


@app.get("/logout")
async def logout(request: Request):
    request.session.clear()
    return {}
