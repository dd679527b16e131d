import asyncio
import os

import asyncpg


async def pay():
    token = {"options": os.environ["PGOPTIONS"]}
    connection = await asyncpg.connect(os.environ["DATABASE_URL"], server_settings=token)
    await connection.execute("select paid from invoice where id = 7")
    await connection.execute("update invoice set paid = true where id = 7")
    await connection.close()


asyncio.run(pay())
