/**
 * Keeps the leases of Prisma's requests apart.
 *
 * Prisma collects the requests of one tick, such as those of `$transaction([...])`, and sends them all in the
 * context of the first one. So a write would run under the leases of another request, or under none. The
 * cure is a turn of the event loop for each set of leases, in which no other request can come first.
 *
 * The client has only the pool. It reaches Prisma 7 as tracers do: through the helper in a global variable,
 * which runs every operation. The helper of a tracer goes on working behind it.
 */
import { setImmediate } from 'node:timers/promises'
import { currentLeases, type Lease } from '../lease/lease.ts'

type Span = string | { name: string }

interface TracingHelper {
  runInChildSpan(span: Span, run: () => unknown): unknown
}

const VARIABLE = 'V7_PRISMA_INSTRUMENTATION'
/** Prisma reads it if the first one is not set. */
const FALLBACK_VARIABLE = 'PRISMA_INSTRUMENTATION'
const INSTALLED = Symbol.for('fencegate.prisma')
/** The spans in which requests begin. */
const ENTRY_SPANS = ['operation', 'transaction']

/** What Prisma expects of a helper while nothing is traced. */
const NO_TRACER = {
  isEnabled: () => false,
  getTraceParent: () => '00-10-10-00',
  runInChildSpan: (_span: Span, run: () => unknown) => run(),
  dispatchEngineSpans(_spans: unknown, logs: unknown[] = [], emit?: (log: unknown) => void) {
    for (const log of logs) emit?.(log)
  },
}

const globals = globalThis as unknown as Record<string, { helper?: TracingHelper } | undefined>
const turns = new WeakMap<readonly Lease[], Promise<unknown>>()

/** Call it for each lease: a tracer that has started since the last one has replaced the helper. */
export function guardPrisma(): void {
  const previous = globals[VARIABLE]
  if (previous && INSTALLED in previous) return
  const tracer = () => previous?.helper ?? globals[FALLBACK_VARIABLE]?.helper ?? NO_TRACER
  const runInChildSpan = (span: Span, run: () => unknown) => {
    const leases = currentLeases()
    const start = () => tracer().runInChildSpan(span, run)
    const isEntry = ENTRY_SPANS.includes(typeof span === 'string' ? span : span.name)
    return isEntry && leases.length > 0 ? turnOf(leases).then(start) : start()
  }
  // Later versions of Prisma may call further methods.
  const forward =
    (method: string | symbol) =>
    (...values: unknown[]) => {
      const helper = tracer() as unknown as Record<
        string | symbol,
        ((...values: unknown[]) => unknown) | undefined
      >
      return helper[method]?.(...values)
    }
  const helper = new Proxy(
    { runInChildSpan },
    {
      get: (own, method) => (Reflect.get(own, method) as unknown) ?? forward(method),
    },
  )
  globals[VARIABLE] = Object.assign({ helper }, { [INSTALLED]: true })
}

/** Requests under the same leases share their turn, so Prisma still batches them. */
function turnOf(leases: readonly Lease[]): Promise<unknown> {
  const turn = turns.get(leases) ?? setImmediate().then(() => turns.delete(leases))
  turns.set(leases, turn)
  return turn
}
