#!/usr/bin/env python3
"""Works off the jobs of queue.sql, with psycopg 3. Start as many workers as you like.

    DATABASE_URL=postgres://... ./worker.py ['5 min']

The argument is the longest time that a job may take. Then another worker claims the job, and the result of this one is refused.
"""

import os
import sys
import time

import psycopg

# Locks the row before it enters the fence, as claim_example_job does. Otherwise the two could deadlock.
FINISH = """
    with locked as (select id from example_job where id = %s for update)
    update example_job job set result = %s, finished_at = now()
      from locked where job.id = locked.id and fencegate.enter(locked.id::text, %s)
"""


def work(payload):
    """Your work."""
    time.sleep(0.01)
    return payload.upper()


ttl = sys.argv[1] if len(sys.argv) > 1 else "5 min"
with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as database:
    while True:
        job = database.execute("select id, payload, token from claim_example_job(%s)", (ttl,)).fetchone()
        if job is None:
            time.sleep(0.1)
            continue
        job_id, payload, token = job
        result = work(payload)
        try:
            database.execute(FINISH, (job_id, result, token))
        except psycopg.Error as error:
            if error.sqlstate != "ZF001":  # stale
                raise
            print(f"job {job_id}: {error.diag.message_primary}", flush=True)
