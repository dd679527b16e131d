/** OpenTelemetry for pg and Prisma, with its spans in memory. Import it before these libraries. */
import { createRequire } from 'node:module'
import { context, trace } from '@opentelemetry/api'
import { AsyncLocalStorageContextManager } from '@opentelemetry/context-async-hooks'
import { PgInstrumentation } from '@opentelemetry/instrumentation-pg'
import { InMemorySpanExporter, SimpleSpanProcessor, TracerProvider } from '@opentelemetry/sdk-trace'
import { PrismaInstrumentation } from '@prisma/instrumentation'

const exporter = new InMemorySpanExporter()
context.setGlobalContextManager(new AsyncLocalStorageContextManager().enable())
trace.setGlobalTracerProvider(new TracerProvider({ spanProcessors: [new SimpleSpanProcessor({ exporter })] }))
new PgInstrumentation({ enhancedDatabaseReporting: true }).enable()
new PrismaInstrumentation().enable()
// The instrumentation sees only `require`.
createRequire(import.meta.url)('pg')

/** Runs `work` in a trace of its own. Returns its result, and the spans of that trace. */
export function traced<T>(work: () => Promise<T>): Promise<{ result: T; spans: object[] }> {
  exporter.reset()
  return trace.getTracer('test').startActiveSpan('work', { root: true }, async (root) => {
    const result = await work()
    root.end()
    const { traceId } = root.spanContext()
    const spans = exporter.getFinishedSpans().filter((span) => span.spanContext().traceId === traceId)
    const names = new Map(spans.map((span) => [span.spanContext().spanId, span.name]))
    return {
      result,
      spans: spans.map(({ name, attributes, status, parentSpanContext }) => {
        return { name, attributes, status, parent: names.get(parentSpanContext?.spanId ?? '') }
      }),
    }
  })
}
