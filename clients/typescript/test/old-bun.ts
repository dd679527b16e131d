/** Runs on a Bun before 1.4, which can lose the lease. The client must refuse to guard a pool there. */
import assert from 'node:assert/strict'
import { Client } from 'fencegate'
import pg from 'pg'

assert.throws(() => new Client(new pg.Pool()), /stale holder could write: upgrade to Bun 1\.4/)
// It guards no pool, and so does not depend on the context.
await new Client(undefined, { gateway: 'http://127.0.0.1' }).close()
