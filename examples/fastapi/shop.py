"""A shop that sells one mug. All its state is in a3.store, so any number of workers may run."""

import asyncio
import contextlib
import logging
import math
import os
import secrets
import time
from collections.abc import AsyncIterator
from datetime import timedelta
from functools import partial
from typing import Annotated, Any

import a3_store
from a3_store import AsyncStore, ConditionFailed, OutOfRange, StoreError
from fastapi import Cookie, Depends, FastAPI, HTTPException, Path, Request, Response
from fastapi.responses import JSONResponse

PRICE = 12
SESSION_TTL = timedelta(minutes=30)
DEFAULT_FLAGS = {"banner": "Mugs!", "orders_a_minute": 20}
log = logging.getLogger("shop")


@contextlib.asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[dict[str, Any]]:
    async with a3_store.connect_async(timeout=30) as patient:  # No customer waits yet.
        with contextlib.suppress(ConditionFailed):  # Only the first worker fills the shelf.
            await patient.put("stock/mug", "100", if_absent=True)
    # At the end, the client stops the mirror and resigns, so another worker leads at once.
    async with a3_store.connect_async() as store:
        flags = await store.mirror("flags/")
        election = store.elect("leaders/shipping", partial(ship_orders, store))
        yield {"store": store, "flags": flags, "election": election}


app = FastAPI(title="Mugs", lifespan=lifespan)


async def current_store(request: Request) -> AsyncStore:
    store: AsyncStore = request.state.store
    return store


async def current_flags(request: Request) -> dict[str, Any]:
    entry = request.state.flags.get("flags/shop")  # From memory, without a request.
    return DEFAULT_FLAGS | (entry.json() if entry else {})


Store = Annotated[AsyncStore, Depends(current_store)]
Flags = Annotated[dict[str, Any], Depends(current_flags)]
Session = Annotated[str, Cookie(max_length=64)]
Name = Annotated[str, Path(pattern="^[a-z]{1,20}$")]
OrderId = Annotated[str, Path(pattern="^[A-Za-z0-9_-]{1,64}$")]


async def current_user(store: Store, session: Session = "") -> str:
    entry = await store.get(f"sessions/{session}")
    if not entry:
        raise HTTPException(401, "log in first")
    if (entry.expires_at or 0) < time.time() + SESSION_TTL.total_seconds() - 60:
        await store.touch(entry.key, SESSION_TTL)  # A write, so only once a minute.
    return str(entry.json()["user"])


User = Annotated[str, Depends(current_user)]


async def limit_orders(store: Store, flags: Flags, user: User) -> None:
    try:
        await store.add(f"limits/{user}", max=flags["orders_a_minute"], ttl=60)
    except OutOfRange as error:
        seconds = max(1, math.ceil((error.expires_at or 0) - time.time()))
        raise HTTPException(429, "too many orders", {"Retry-After": str(seconds)}) from None


@app.get("/")
async def front_page(request: Request, store: Store, flags: Flags) -> dict[str, Any]:
    stock = await store.get("stock/mug")
    return {
        "banner": flags["banner"],
        "stock": stock.json() if stock else 0,
        "worker": os.getpid(),
        "leads": request.state.election.is_leader,
    }


@app.post("/login/{user}", status_code=204)
async def log_in(user: Name, store: Store, response: Response) -> None:
    session = secrets.token_urlsafe()
    await store.put(f"sessions/{session}", json={"user": user}, ttl=SESSION_TTL, if_absent=True)
    response.set_cookie("session", session, httponly=True)


@app.post("/logout", status_code=204)
async def log_out(store: Store, session: Session = "") -> None:
    await store.delete(f"sessions/{session}", consistency="linearizable")


@app.put("/orders/{order_id}", dependencies=[Depends(limit_orders)])
async def place_order(order_id: OrderId, store: Store, user: User) -> Any:
    """The customer chooses the ID, and repeats the request after an error.

    Each step counts once.
    """
    order = f"orders/{user}/{order_id}"
    if not await store.exists(order):
        try:
            await store.add("stock/mug", -1, min=0, idempotency_key=order)
        except OutOfRange:
            raise HTTPException(409, "sold out") from None
        await store.add(f"charged/{user}", PRICE, idempotency_key=order)
    placed = await store.merge(order, {"price": PRICE})
    if not placed.get("shipped"):
        await store.put(f"to-ship/{order}", order)
    return placed


async def ship_orders(store: AsyncStore, lock: a3_store.Lock) -> None:
    """Runs in the leader only.

    If the leader dies halfway, the next one repeats a step, which does no harm.
    """
    while lock.held:
        async for parcel in store.list("to-ship/"):
            await store.merge(parcel.text(), {"shipped": True})
            await store.delete(parcel.key)
        await asyncio.sleep(1)


@app.exception_handler(StoreError)
async def store_failed(_request: Request, error: StoreError) -> Response:
    log.warning("%s", error)
    return JSONResponse({"detail": "please try again"}, 503, {"Retry-After": "1"})
