"""A fake payment partner. It charges once for each idempotency key, as real ones do, and declines over 10,000 cents."""

from typing import Annotated

from fastapi import FastAPI, Header, HTTPException
from pydantic import BaseModel


class Charge(BaseModel):
    order: int
    customer: str
    cents: int


app = FastAPI()
charges: dict[str, Charge] = {}


@app.post("/charges")
async def charge(given: Charge, idempotency_key: Annotated[str, Header()]) -> Charge:
    if given.cents > 10_000:
        raise HTTPException(402, "declined")
    return charges.setdefault(idempotency_key, given)


@app.get("/charges")
async def show() -> list[Charge]:
    """Return the charges in the order in which they arrived."""
    return list(charges.values())
