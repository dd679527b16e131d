/**
 * The code that has sent a statement without a lease. When the server refuses it, that stack is gone. It
 * lacks the application if a library sends from a task of its own, as Drizzle can.
 */

export interface CallSite {
  readonly stack?: string
}

/** The default of ten frames often ends inside the ORM. */
const MAX_FRAMES = 30

let boundCallSite: CallSite | undefined

export function captureCallSite(): CallSite {
  if (boundCallSite) return boundCallSite
  const limit = Error.stackTraceLimit
  // An assignment would throw if the program has frozen `Error`.
  Reflect.set(Error, 'stackTraceLimit', MAX_FRAMES)
  // This formats the stack only when it is read.
  const callSite = new Error('the statement was sent here')
  Reflect.set(Error, 'stackTraceLimit', limit)
  return callSite
}

/** Attributes the statements that `send` queues to an earlier call. */
export function withCallSite(callSite: CallSite | undefined, send: () => void): void {
  const outer = boundCallSite
  boundCallSite = callSite
  try {
    send()
  } finally {
    boundCallSite = outer
  }
}
