import asyncio


async def for_ever() -> None:
    await asyncio.Event().wait()
