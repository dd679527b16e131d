import { once } from 'node:events'
import { connect, createServer, type AddressInfo, type Socket } from 'node:net'
import { Transform } from 'node:stream'
import type { TestContext } from 'node:test'

const FATAL = 'E\0\0\0\x20SFATAL\0VFATAL\0CXX000\0Mgone\0\0'

export interface Proxy {
  url: string
  /** Drops all data of the open connections from now on, as a firewall that has forgotten them. */
  silence(): void
  /** The same for later connections, too. */
  swallowAll(): void
  /** Closes all connections, and new ones until `isCut` is false. */
  cut(isCut: boolean): void
  /** Lets the next request with this text through, and cuts in place of its response. */
  cutAfter(text: string): void
  /** Closes or resets the connection of the next request with this text, and no other. */
  dropAt(text: string, how: { reset: boolean }): void
  /** Replaces the next response with this text by a pooler's fatal error, once `event` has happened. */
  failResponse(text: string, event: () => Promise<void>): void
  /** Holds back each piece of data from the server for this time. */
  delay(milliseconds: number): void
  /** Returns how many connections were closed at once. */
  refused(): number
}

/** Starts a TCP proxy in front of the server at `url`. */
export async function startProxy(t: TestContext, url: string): Promise<Proxy> {
  const address = new URL(url)
  const [port, host] = [Number(address.port), address.hostname]
  const sockets = new Set<Socket>()
  let refuses = false
  let swallows = false
  let refused = 0
  let delay = 0
  let lastRequest: string | undefined
  let drop: { text: string; reset: boolean } | undefined
  let fault: { text: string; event: () => Promise<void> } | undefined
  const proxy = createServer({ allowHalfOpen: true }, (client) => {
    const server = connect(port, host)
    if (refuses) refused++
    for (const socket of [client, server]) {
      sockets.add(socket.on('error', () => [client, server].forEach((each) => each.destroy())))
      if (refuses) socket.destroy()
    }
    const responses = new Transform({
      transform(data: Buffer, _, pass) {
        if (fault && data.includes(fault.text)) {
          void fault.event().then(() => client.end(FATAL))
          fault = undefined
        } else if (delay) setTimeout(pass, delay, null, data)
        else pass(null, data)
      },
    })
    client.pipe(server).pipe(responses).pipe(client)
    if (swallows) silence()
    client.on('data', (data) => {
      if (drop && data.includes(drop.text)) {
        client[drop.reset ? 'resetAndDestroy' : 'destroy']()
        server.destroy()
        drop = undefined
      }
      if (lastRequest === undefined || !data.includes(lastRequest)) return
      lastRequest = undefined
      server
        .unpipe()
        .once('data', () => cut(true))
        .resume()
    })
  })
  await once(proxy.listen(0, '127.0.0.1'), 'listening')
  const silence = () => sockets.forEach((socket) => socket.unpipe().resume())
  const cut = (isCut: boolean) => {
    refuses = isCut
    if (isCut) for (const socket of sockets) socket.destroy()
  }
  t.after(() => proxy.close() && cut(true))
  address.port = String((proxy.address() as AddressInfo).port)
  return {
    url: address.href,
    silence,
    swallowAll: () => {
      swallows = true
      silence()
    },
    cut,
    delay: (milliseconds) => (delay = milliseconds),
    refused: () => refused,
    cutAfter: (text) => (lastRequest = text),
    dropAt: (text, { reset }) => (drop = { text, reset }),
    failResponse: (text, event) => (fault = { text, event }),
  }
}
