package fencegate;

import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.Stream;

/**
 * The leases that guard the statements of one client: those of the calling thread, and those of
 * leaders for all threads. A leader often starts a scheduler, whose threads would have no lease.
 */
final class ActiveLeases {
  private record Term(Lease lease, boolean guardsAllThreads) {}

  private final LeaseService service;

  /** The latest term of each running call of {@code lead}. */
  private final Map<Thread, Term> terms = new ConcurrentHashMap<>();

  private final AtomicBoolean hasWarned = new AtomicBoolean();
  private final AtomicBoolean hasWarnedOfOtherClient = new AtomicBoolean();
  private volatile boolean areRequired;

  ActiveLeases(LeaseService service) {
    this.service = service;
  }

  void require() {
    areRequired = true;
  }

  /** Whether a thread without a lease may only read. */
  boolean areRequired() {
    return areRequired;
  }

  /** The grants that guard this thread in the client's database. */
  List<Grant> grants() {
    Context context = Context.current();
    List<Lease> own = context.leases();
    List<Lease> leaders = context.isUnguarded() ? List.of() : leasesOfAllThreads();
    return own.isEmpty() && leaders.isEmpty()
        ? List.of()
        : Stream.concat(own.stream(), leaders.stream())
            .flatMap(lease -> lease.grants().stream())
            .filter(grant -> grant.service == service)
            .toList();
  }

  /** The lease stays after its term, so that threads which that has left behind are refused. */
  void beginTerm(Lease lease, boolean guardsAllThreads) {
    terms.put(Thread.currentThread(), new Term(lease, guardsAllThreads));
  }

  void resign() {
    terms.remove(Thread.currentThread());
  }

  private List<Lease> leasesOfAllThreads() {
    return terms.isEmpty()
        ? List.of()
        : terms.values().stream().filter(Term::guardsAllThreads).map(Term::lease).toList();
  }

  /** Warns once if this thread sends a statement under a lock that another client has acquired. */
  void noteLeasesOfOtherClients() {
    for (Lease lease : Context.current().leases()) {
      if (lease.service() != service && !hasWarnedOfOtherClient.getAndSet(true)) {
        Errors.LOG.log(
            System.Logger.Level.WARNING,
            ("a statement under the lock \"%s\" uses the pool of another client, whose guard ignores"
                    + " that lock. Use one Fencegate for each database")
                .formatted(lease.name()));
      }
    }
  }

  /** Warns once if this thread, which has no lease, sends a statement while the process leads. */
  void noteStatementWithoutLease() {
    if (areRequired || terms.isEmpty() || hasWarned.get() || Context.current().isUnguarded()) {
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
