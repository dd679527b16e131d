/** Writes of several rows that a gateway commits together. */
import type { Send } from './row-request.ts'
import { keyValues, parseWritten, rejectOptions, type Key, type WriteOptions, type Written } from './table.ts'
import { toJson } from './values.ts'

export interface FenceOption {
  /** Which lock guards the table or function, if the lease has several. */
  fence?: string | undefined
}

type PutOptions = FenceOption & Omit<WriteOptions, 'returning'>
type ChangeOptions = Omit<PutOptions, 'ifAbsent'>

/** What a transaction needs of its lease. */
interface Owner {
  send: Send
  tokens: Record<string, string>
  chooseFence(name: string | undefined): string
  onComplete(): void
}

/** Collects the writes of `lease.transaction`. The arguments are those of `Table`, after the table's name. */
export class RowTransaction {
  readonly #owner: Owner
  /** As JSON, because the caller may change its values before the commit. */
  readonly #operations: string[] = []
  #isOpen = true

  /** @internal */
  constructor(owner: Owner) {
    this.#owner = owner
  }

  insert(table: string, columns: object, options: FenceOption = {}): void {
    this.#add({ op: 'insert', table, value: columns }, options)
  }

  put(table: string, key: Key, columns: object, options: PutOptions = {}): void {
    this.#add({ op: 'put', table, key: keyValues(key), value: columns }, options)
  }

  patch(table: string, key: Key, columns: object, options: ChangeOptions = {}): void {
    this.#add({ op: 'patch', table, key: keyValues(key), value: columns }, options)
  }

  delete(table: string, key: Key, options: ChangeOptions = {}): void {
    this.#add({ op: 'delete', table, key: keyValues(key) }, options)
  }

  /** Stores the success of this run of `onceFor` with the writes. Without their commit, the run fails. */
  complete(): void {
    this.#add({ op: 'complete' }, {})
    this.#owner.onComplete()
  }

  /** @internal */
  async run(collect: (transaction: RowTransaction) => unknown): Promise<Written[]> {
    try {
      await collect(this)
    } finally {
      this.#isOpen = false
    }
    if (this.#operations.length === 0) return []
    const body = `{"tokens":${toJson(this.#owner.tokens)},"operations":[${this.#operations.join()}]}`
    const { value } = await this.#owner.send({ method: 'POST', path: '/v1/transactions', body })
    return (value as { results: object[] }).results.filter((result) => 'table' in result).map(parseWritten)
  }

  #add(operation: object, { fence, ifMatch, ifAbsent, ...unknown }: PutOptions): void {
    if (!this.#isOpen) {
      throw new TypeError(
        'this write would never be sent: make it before the function of the transaction ends',
      )
    }
    rejectOptions(unknown)
    const conditions = { if_match: ifMatch, if_none_match: ifAbsent ? '*' : undefined }
    this.#operations.push(toJson({ ...operation, fence: this.#owner.chooseFence(fence), ...conditions }))
  }
}
