/** The API key or JWT for a gateway. It is read for each request, because it may expire. */
import { readFileSync } from 'node:fs'
import { resolve } from 'node:path'

export interface CredentialOptions {
  /**
   * An API key or a JWT for the gateway, or a function that returns the current one. The function is called
   * for each request.
   */
  apiKey?: string | (() => string | Promise<string>) | undefined
  /** A file with the key or JWT, such as a projected token of Kubernetes. It is read for each request. */
  apiKeyFile?: string | undefined
}

export interface Credential {
  /** For error messages. */
  source: string
  /** Returns an empty string if the client has no credential. */
  read(): string | Promise<string>
}

export function credentialOf({ apiKey, apiKeyFile }: CredentialOptions): Credential {
  if (apiKeyFile !== undefined) {
    if (apiKey !== undefined) throw new TypeError('pass either apiKey or apiKeyFile, not both')
    const path = resolve(apiKeyFile)
    // Synchronous, so that a renewal does not wait for the thread pool, which the work may keep busy.
    const read = () => checked(readFileSync(path, 'utf8'))
    read()
    return { source: `the file ${path}`, read }
  }
  if (typeof apiKey === 'function') {
    return { source: 'the function apiKey', read: async () => checked(await apiKey()) }
  }
  const fixed = apiKey?.trim() ? checked(apiKey) : ''
  return { source: 'apiKey', read: () => fixed }
}

function checked(text: unknown): string {
  // A key from a file ends with a line break.
  const key = typeof text === 'string' ? text.trim() : ''
  if (!key) throw new TypeError('the API key is empty, or is not a string')
  if (!/^[!-~]+$/.test(key)) throw new TypeError('apiKey has a space or a character that is not ASCII')
  return key
}
