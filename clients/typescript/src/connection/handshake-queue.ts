/**
 * Requests that wait for a connection. After the death of a gateway, all leases need one to the next gateway.
 * Many TLS handshakes at once would slow that gateway down until they all time out, again and again.
 *
 * So there is one handshake at a time with each gateway, and the other requests take the connections that
 * become idle. The number of connections has no limit, because slow responses need many of them.
 */
import { now } from '../lease/clock.ts'

/** A slow handshake shows a busy gateway. The next one waits this many times as long. */
const PAUSE_FACTOR = 4
const MAX_PAUSE = 1000

export class HandshakeQueue {
  readonly #waiting: (() => boolean)[] = []
  /** The gateways with a handshake, or with the pause after one. */
  readonly #busy = new Set<URL>()

  /** Calls `tryToSend` in the order of arrival, whenever it may succeed, until it returns a response. */
  wait<T>(tryToSend: () => Promise<T> | undefined): Promise<T> {
    return new Promise((resolve) => {
      this.#waiting.push(() => {
        const response = tryToSend()
        if (!response) return false
        // The agent takes a connection back only after its response was read.
        resolve(response.finally(() => setImmediate(() => this.#advance())))
        return true
      })
      this.#advance()
    })
  }

  /** Calls `send`, which opens a connection to this gateway. Returns undefined if it must wait. */
  connect<T>(gateway: URL, send: (onConnected: () => void) => Promise<T>): Promise<T> | undefined {
    if (this.#busy.has(gateway)) return undefined
    this.#busy.add(gateway)
    const began = now()
    let hasConnected = false
    const response = send(() => {
      hasConnected = true
      setTimeout(() => this.#free(gateway), Math.min(PAUSE_FACTOR * (now() - began), MAX_PAUSE))
    })
    return response.finally(() => hasConnected || this.#free(gateway))
  }

  #free(gateway: URL): void {
    this.#busy.delete(gateway)
    this.#advance()
  }

  #advance(): void {
    while (this.#waiting[0]?.()) this.#waiting.shift()
  }
}
