/**
 * Shares the client's connections if a connection limit rejects a login. That is no error while the client
 * has a connection: the request waits for the connection of another request.
 */
import { now } from '../lease/clock.ts'
import { sqlstate } from '../lease/errors.ts'

const TOO_MANY_CONNECTIONS = '53300'
/** A waiting request tries to log in again after this time, because the server may have room by then. */
const LOGIN_RETRY_INTERVAL = 500

interface Pool<Connection> {
  /** Returns an idle connection, or logs in. */
  checkOut(): Promise<Connection>
  checkIn(connection: Connection): void
  hasIdle(): boolean
}

export class ConnectionLimit<Connection> {
  readonly #pool: Pool<Connection>
  /** How many requests use or open a connection. */
  #running = 0
  /** Wakes the requests whose login was rejected, from the oldest to the newest. */
  readonly #waiting = new Set<(connection?: Connection) => void>()

  constructor(pool: Pool<Connection>) {
    this.#pool = pool
  }

  /** Returns a connection for a request. The caller must call `leave` afterwards. */
  async enter(timeout: number): Promise<Connection> {
    const deadline = now() + timeout
    for (;;) {
      this.#running++
      try {
        return await this.#pool.checkOut()
      } catch (error) {
        const hasConnection = this.#running > 1 || this.#pool.hasIdle()
        if (sqlstate(error) !== TOO_MANY_CONNECTIONS || !hasConnection || now() >= deadline) {
          this.leave()
          throw error
        }
        this.#running--
      }
      if (this.#pool.hasIdle()) continue
      const connection = await this.#waitForConnection(Math.min(deadline - now(), LOGIN_RETRY_INTERVAL))
      if (connection) return connection
    }
  }

  /**
   * Ends a request. Its connection goes to the oldest waiting request, before a new request can take it.
   *
   * @param connection Omit it if it was closed. The waiting request then tries to log in.
   */
  leave(connection?: Connection): void {
    const [wakeOldest] = this.#waiting
    wakeOldest?.(connection)
    // The woken request runs in place of this one.
    if (wakeOldest && connection) return
    this.#running--
    if (connection) this.#pool.checkIn(connection)
  }

  #waitForConnection(timeout: number): Promise<Connection | undefined> {
    return new Promise((resolve) => {
      const wake = (connection?: Connection) => {
        clearTimeout(timer)
        this.#waiting.delete(wake)
        resolve(connection)
      }
      const timer = setTimeout(wake, timeout)
      this.#waiting.add(wake)
    })
  }
}
