/** Writes of rows and calls of functions that a gateway commits together. */
import type { RowRequest, RowResponse } from './request.ts'
import { keyValues, parseWritten, rejectOptions, type Key, type WriteOptions, type Written } from './table.ts'
import { toJson } from './values.ts'

export interface FenceOption {
  /** Which lock guards the table or function, if the lease has several. */
  fence?: string | undefined
}

type PutOptions = FenceOption & Omit<WriteOptions, 'returning'>
type ChangeOptions = Omit<PutOptions, 'ifAbsent'>

/** A function call that `RowTransaction.call` has queued. It has a result after the commit. */
export interface PendingCall<Result = unknown> {
  /** What the function has returned. Read it after you have awaited the transaction. */
  readonly result: Result
}

/** What a transaction needs of a `Lease`. */
interface TransactionLease {
  readonly name: string
  readonly fences: readonly { readonly name: string }[]
  readonly tokens: Record<string, string>
  readonly mayBeRun: boolean
  chooseFence(name: undefined): { readonly name: string }
  noteComplete(): void
  noteOuterJobCompleted(): void
  sendTransaction(request: RowRequest, leases: ReadonlyMap<string, this>): Promise<RowResponse>
}

interface TransactionResponse {
  results: { result?: unknown }[]
}

/** The depth of a `result` in that response. */
const RESULT_DEPTH = 3

/**
 * Collects the writes of `lease.transaction`. The methods take the table's name, and then the same arguments
 * as those of `Table`, except `returning`.
 *
 * To write under another lock, pass its name as `fence`. That must be a lock of this lease, or an enclosing
 * lock of the same client.
 */
export class RowTransaction {
  readonly #lease: TransactionLease
  /** Its own lease, and then the enclosing ones from the inside out. */
  readonly #leases: readonly TransactionLease[]
  /** The gateway checks every token that it gets. The loss of an unused lock must not fail the writes. */
  readonly #used: Map<string, TransactionLease>
  /** As JSON, because the caller may change its values before the commit. */
  readonly #operations: string[] = []
  #isOpen = true
  #job: TransactionLease | undefined
  #response: TransactionResponse | undefined

  /** @internal */
  constructor(lease: TransactionLease, enclosing: readonly TransactionLease[]) {
    this.#lease = lease
    this.#leases = [...enclosing, lease].reverse()
    this.#used = new Map(lease.fences.map(({ name }) => [name, lease]))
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

  /** Queues a call of an SQL function that the gateway serves. The function sees the earlier writes. */
  call<Result = unknown>(name: string, values: object = {}, options: FenceOption = {}): PendingCall<Result> {
    const index = this.#operations.length
    this.#add({ op: 'call', function: name, arguments: values }, options)
    const read = () => {
      if (this.#response) return this.#response.results[index]?.result as Result
      throw new TypeError('this call has no result: read it after its transaction has succeeded')
    }
    return {
      get result() {
        return read()
      },
    }
  }

  /**
   * Stores the success of a run of `onceFor` in the same commit as the writes. If the transaction does not
   * commit, the run fails. If the transaction's own lease is not that of a job, the call applies to the
   * innermost job around the transaction.
   */
  complete(): void {
    const job = this.#leases.find((lease) => lease.mayBeRun) ?? this.#lease
    this.#add({ op: 'complete' }, { fence: job.chooseFence(undefined).name })
    job.noteComplete()
    this.#job = job
  }

  /** @internal */
  async run(collect: (transaction: RowTransaction) => unknown): Promise<Written[]> {
    try {
      await collect(this)
    } finally {
      this.#isOpen = false
    }
    if (this.#operations.length === 0) return []
    const tokens = Object.fromEntries([...this.#used].map(([name, lease]) => [name, lease.tokens[name]]))
    const request = {
      method: 'POST',
      path: '/v1/transactions',
      body: `{"tokens":${toJson(tokens)},"operations":[${this.#operations.join()}]}`,
      envelopeDepth: RESULT_DEPTH,
    }
    const { value } = await this.#lease.sendTransaction(request, this.#used)
    for (const lease of this.#used.values()) {
      const isInsideJob = this.#job && this.#leases.lastIndexOf(lease) < this.#leases.lastIndexOf(this.#job)
      if (isInsideJob) lease.noteOuterJobCompleted()
    }
    this.#response = value as TransactionResponse
    return this.#response.results.filter((result) => 'table' in result).map(parseWritten)
  }

  #add(operation: object, { fence, ifMatch, ifAbsent, ...unknown }: PutOptions): void {
    if (!this.#isOpen) {
      throw new TypeError(
        'this write would never be sent: make it before the function of the transaction ends',
      )
    }
    rejectOptions(unknown)
    const conditions = { if_match: ifMatch, if_none_match: ifAbsent ? '*' : undefined }
    const name = fence ?? this.#lease.chooseFence(undefined).name
    const lease = this.#leaseOf(name)
    this.#operations.push(toJson({ ...operation, fence: name, ...conditions }))
    this.#used.set(name, lease)
  }

  #leaseOf(fence: string): TransactionLease {
    const lease = this.#leases.find(({ tokens }) => Object.hasOwn(tokens, fence))
    if (lease) return lease
    const names = [...new Set(this.#leases)].map(({ name }) => name).join(', ')
    throw new RangeError(
      `the option fence must name one of the locks of this lease, or of its client around it: ${names}`,
    )
  }
}
