package fencegate;

import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * The latest lease of each running call of {@code lead}. A leader often starts a scheduler, whose
 * threads would have no lease.
 */
final class Leaders {
  private record Term(Lease lease, boolean guardsAllThreads) {}

  private final Map<Thread, Term> terms = new ConcurrentHashMap<>();
  private final AtomicBoolean hasWarned = new AtomicBoolean();

  /** The lease stays after its term, so that threads which that has left behind are refused. */
  void beginTerm(Lease lease, boolean guardsAllThreads) {
    terms.put(Thread.currentThread(), new Term(lease, guardsAllThreads));
  }

  void resign() {
    terms.remove(Thread.currentThread());
  }

  List<Lease> leasesOfAllThreads() {
    return terms.isEmpty()
        ? List.of()
        : terms.values().stream().filter(Term::guardsAllThreads).map(Term::lease).toList();
  }

  /** Warns once if this thread, which has no lease, sends a statement while the process leads. */
  void noteStatementWithoutLease() {
    if (terms.isEmpty() || hasWarned.get() || Context.current().isUnguarded()) {
      return;
    }
    for (Term term : terms.values()) {
      if (!term.lease.mayBeLost() && !hasWarned.getAndSet(true)) {
        Errors.LOG.log(
            System.Logger.Level.WARNING,
            ("the thread \"%s\" is not guarded while this process leads \"%s\". If it works for the"
                    + " leader, use lease.wrap or LockOptions.withAllThreads")
                .formatted(Thread.currentThread().getName(), term.lease.name()));
      }
    }
  }
}
