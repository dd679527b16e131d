import { once } from 'node:events'
import { connect, createServer, type AddressInfo, type Socket } from 'node:net'
import type { TestContext } from 'node:test'

export interface Proxy {
  url: string
  /** Drops all data of the open connections from now on, as a firewall that has forgotten them. */
  silence(): void
  /** Closes all connections, and new ones until `isCut` is false. */
  cut(isCut: boolean): void
}

/** Starts a TCP proxy in front of the server at `url`. */
export async function startProxy(t: TestContext, url: string): Promise<Proxy> {
  const address = new URL(url)
  const [port, host] = [Number(address.port), address.hostname]
  const sockets = new Set<Socket>()
  let refuses = false
  const proxy = createServer({ allowHalfOpen: true }, (client) => {
    const server = connect(port, host)
    for (const socket of [client, server]) {
      sockets.add(socket.on('error', () => [client, server].forEach((each) => each.destroy())))
      if (refuses) socket.destroy()
    }
    client.pipe(server).pipe(client)
  })
  await once(proxy.listen(0, '127.0.0.1'), 'listening')
  const cut = (isCut: boolean) => {
    refuses = isCut
    if (isCut) for (const socket of sockets) socket.destroy()
  }
  t.after(() => proxy.close() && cut(true))
  address.port = String((proxy.address() as AddressInfo).port)
  return { url: address.href, silence: () => sockets.forEach((socket) => socket.unpipe().resume()), cut }
}
